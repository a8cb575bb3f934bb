"""ServiceAccounts with the RBAC permissions of the chart."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import yaml

from support.testbed.kwok import Kwok

RULES = Path(__file__).parents[3] / "charts" / "ensembles" / "templates" / "_rules.tpl"


def rules(name: str) -> list[dict[str, Any]]:
    """A list of rules of the chart; they are plain YAML within their definition."""
    text = re.search(rf'define "{re.escape(name)}" -}}}}\n(.*?){{{{- end', RULES.read_text(), re.DOTALL)
    assert text is not None
    found: list[dict[str, Any]] = yaml.safe_load(text[1])
    return found


def allow(kwok: Kwok, namespace: str, *, cluster: bool) -> str:
    """Create a ServiceAccount with the chart's permissions, and return its token."""
    token = kwok.plane.service_account(namespace, "ensemble-operator")
    kind, where = ("ClusterRole", {}) if cluster else ("Role", {"namespace": namespace})
    given = rules("ensembles.rules.objects") + (rules("ensembles.rules.cluster") if cluster else [])
    group = "rbac.authorization.k8s.io"
    metadata = {"name": f"operator-{namespace}", **where}
    kwok.plane.admin.apply({"apiVersion": f"{group}/v1", "kind": kind, "metadata": metadata, "rules": given})
    binding = {
        "apiVersion": f"{group}/v1",
        "kind": f"{kind}Binding",
        "metadata": metadata,
        "roleRef": {"apiGroup": group, "kind": kind, "name": metadata["name"]},
        "subjects": [{"kind": "ServiceAccount", "name": "ensemble-operator", "namespace": namespace}],
    }
    kwok.plane.admin.apply(binding)
    return token
