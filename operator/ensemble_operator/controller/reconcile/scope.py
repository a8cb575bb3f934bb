"""The resources and namespaces that this operator is responsible for."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ensemble_operator.controller.kube.leader_election import LeaderElection
from ensemble_operator.controller.kube.resources import ENSEMBLES, Resource


@dataclass(frozen=True, slots=True)
class Scope:
    """The objects that the operator watches, and those of them that it leaves to other operators."""

    selectors: Mapping[Resource, str]
    """The resources to list, each with its label selector."""
    namespaces: Mapping[Resource, Sequence[str]]
    """The namespaces in which to list each resource. An empty string stands for all."""
    elections: Sequence[LeaderElection]

    @property
    def contested(self) -> str | None:
        """Names a second operator that would manage the same ensembles."""
        return next(filter(None, (election.contested for election in self.elections)), None)

    def is_managed(self, namespace: str) -> bool:
        """Return whether this operator manages the ensembles of a namespace."""
        watched = self.namespaces[ENSEMBLES]
        is_watched = "" in watched or namespace in watched
        return is_watched and not any(namespace in election.foreign_namespaces for election in self.elections)
