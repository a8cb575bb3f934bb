-- Health of InferenceEnsembles for Argo CD: Healthy only when the current spec is fully rolled out.
if obj.status == nil or obj.status.conditions == nil or obj.status.observedGeneration ~= obj.metadata.generation then
  return {status = "Progressing", message = "waiting for the operator to observe this generation"}
end
local health = {}
for _, condition in ipairs(obj.status.conditions) do
  if condition.status == "True" then
    health[condition.type] = condition
  end
end
local why = health.Stalled or health.Reconciling
local message = why and (why.reason .. ": " .. (why.message or "")) or ""
if health.Stalled then
  return {status = "Degraded", message = message}
end
if not health.UpToDate then
  return {status = "Progressing", message = message}
end
if health.Suspended then
  return {status = "Suspended", message = "spec.suspend"}
end
return {status = "Healthy", message = obj.status.members and (obj.status.members .. " members") or ""}
