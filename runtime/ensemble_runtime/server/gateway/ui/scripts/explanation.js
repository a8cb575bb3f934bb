// Draws an explanation as a waterfall chart. It is a table, so that a screen reader gets the numbers too.

import {make, makeTable} from "./dom.js";
import {formatNumber, sum} from "./numbers.js";

const MAX_STEPS = 12;
const MAX_VALUE_CHARACTERS = 40;

/** Returns the largest contributions first, and the others as one step. `inputs` has the JSON of each key. */
function listSteps(explanation, inputs) {
  const steps = Object.entries(explanation.values).map(([name, value]) => {
    const label = inputs.has(name) ? `${name} = ${inputs.get(name).slice(0, MAX_VALUE_CHARACTERS)}` : name;
    return {label, value, error: explanation.standard_errors[name]};
  });
  steps.sort((first, second) => Math.abs(second.value) - Math.abs(first.value));
  if (steps.length <= MAX_STEPS) return steps;
  const others = steps.splice(MAX_STEPS - 1);
  return [...steps, {label: `${others.length} other columns`, value: sum(others.map(step => step.value))}];
}

function formatContribution({value, error}) {
  const sign = value > 0 ? "+" : "";
  const margin = error ? ` ± ${Number(error.toPrecision(2))}` : "";
  return make("span", {}, `${sign}${formatNumber(value)}${margin}`);
}

function drawWaterfall(base, steps) {
  const levels = [base];
  for (const step of steps) levels.push(levels.at(-1) + step.value);
  const lowest = Math.min(...levels);
  const span = Math.max(...levels) - lowest || 1;

  const drawBar = (from, to) => {
    const bar = make("span", {className: "step"});
    bar.classList.toggle("rises", to > from);
    bar.classList.toggle("falls", to < from);
    bar.style.marginLeft = `${99 * (Math.min(from, to) - lowest) / span}%`;
    bar.style.width = `${99 * Math.abs(to - from) / span}%`;
    return bar;
  };
  const drawLevel = (label, level) => [label, formatNumber(level), drawBar(level, level)];
  const drawStep = (step, index) => [step.label, formatContribution(step), drawBar(levels[index], levels[index + 1])];
  const rows = [drawLevel("Base value", base), ...steps.map(drawStep), drawLevel("Prediction", levels.at(-1))];
  const chart = makeTable(["Column", "Contribution", "Waterfall"], rows);
  chart.className = "waterfall";
  return chart;
}

export function renderExplanation(explanation, inputs) {
  const ofClass = explanation.class === undefined ? "" : `, class ${explanation.class}`;
  const title = make("h3", {}, `Explanation of ${explanation.output}${ofClass}`);
  return [title, drawWaterfall(explanation.base_value, listSteps(explanation, inputs))];
}
