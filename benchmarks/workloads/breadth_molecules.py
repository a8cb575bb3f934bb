"""The molecular energies of breadth.py: neural potentials, whose forces are gradients across the models' calls.

As a project, it returns only energies, from one module around all potentials.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn

ELEMENTS = ("H", "C", "N", "O")
POTENTIALS = 8
SHELLS = 16
CUTOFF_ANGSTROMS = 5.2
SHARPNESS = 16
ATOM_COUNTS = (6, 25)
PROJECT_RECORDS = 532


def generate_molecules(count: int) -> list[dict[str, Any]]:
    """Return molecules of different sizes, whose atoms are near the points of a cubic grid, in angstroms."""
    random = np.random.default_rng(0)
    grid = 1.5 * np.array(list(np.ndindex(3, 3, 3)))
    molecules = []
    for atoms in random.integers(*ATOM_COUNTS, size=count):
        positions = random.choice(grid, atoms, replace=False) + random.normal(0, 0.12, (atoms, 3))
        symbols = random.choice(ELEMENTS, atoms, p=[0.5, 0.3, 0.1, 0.1])
        molecules.append({"symbols": symbols.tolist(), "positions": positions.round(4).tolist()})
    return molecules


def compute_descriptors(species: torch.Tensor, positions: torch.Tensor) -> torch.Tensor:
    """Return each atom's radial symmetry functions, with the shape (atoms, elements * shells)."""
    atoms = len(species)
    centers, neighbors = torch.nonzero(~torch.eye(atoms, dtype=torch.bool), as_tuple=True)
    distances = (positions[centers] - positions[neighbors]).norm(dim=1, keepdim=True)
    cutoff = 0.5 * torch.cos(torch.pi * distances.clamp(max=CUTOFF_ANGSTROMS) / CUTOFF_ANGSTROMS) + 0.5
    radii = torch.linspace(0.9, CUTOFF_ANGSTROMS, SHELLS)
    terms = torch.exp(-SHARPNESS * (distances - radii) ** 2) * cutoff
    sums = torch.zeros(atoms * len(ELEMENTS), SHELLS)
    return sums.index_add(0, centers * len(ELEMENTS) + species[neighbors], terms).view(atoms, -1)


def _build_atomic_network() -> nn.Module:
    inputs = len(ELEMENTS) * SHELLS
    return nn.Sequential(nn.Linear(inputs, 96), nn.CELU(0.1), nn.Linear(96, 64), nn.CELU(0.1), nn.Linear(64, 1))


class Potential(nn.Module):
    """One network for each element, whose outputs add up to the energy of a molecule."""

    def __init__(self) -> None:
        super().__init__()
        self.networks = nn.ModuleList(_build_atomic_network() for _ in ELEMENTS)

    def forward(self, species: torch.Tensor, descriptors: torch.Tensor) -> torch.Tensor:
        """Return the energy, with the shape (1,)."""
        energy = descriptors.new_zeros(1)
        for element, network in enumerate(self.networks):
            mask = species == element
            if mask.any():
                energy = energy + network(descriptors[mask]).sum()
        return energy


@dataclass(frozen=True)
class Calculator:
    """Eight potentials on the same descriptors."""

    members: dict[str, Any]

    def predict(self, molecule: dict[str, Any]) -> dict[str, Any]:
        """Return the mean energy, its standard deviation among the potentials, and the force on each atom."""
        species = torch.tensor([ELEMENTS.index(symbol) for symbol in molecule["symbols"]])
        positions = torch.tensor(molecule["positions"], dtype=torch.float32, requires_grad=True)
        descriptors = compute_descriptors(species, positions)
        energies = torch.cat([potential(species, descriptors) for potential in self.members.values()])
        energy = energies.mean()
        (gradient,) = torch.autograd.grad(energy, positions)
        return {"energy": energy.item(), "uncertainty": energies.std().item(), "forces": (-gradient).tolist()}


def create_calculator() -> Calculator:
    """Create the potentials with seeded random weights."""
    torch.manual_seed(0)
    return Calculator({f"potential-{index}": Potential().eval() for index in range(POTENTIALS)})


class EnergyModel(nn.Module):
    """Computes the descriptors, and the energy of each potential."""

    def __init__(self) -> None:
        super().__init__()
        self.potentials = nn.ModuleList(Potential() for _ in range(POTENTIALS))

    def forward(self, species: torch.Tensor, positions: torch.Tensor) -> torch.Tensor:
        """Return the energies, with the shape (potentials,)."""
        descriptors = compute_descriptors(species, positions)
        return torch.cat([potential(species, descriptors) for potential in self.potentials])


@dataclass(frozen=True)
class EnergyCalculator:
    """The service around that module."""

    model: EnergyModel

    @torch.no_grad()
    def predict(self, molecule: dict[str, Any]) -> dict[str, Any]:
        """Return the mean energy, and its standard deviation among the potentials."""
        species = torch.tensor([ELEMENTS.index(symbol) for symbol in molecule["symbols"]])
        energies = self.model(species, torch.tensor(molecule["positions"]))
        return {"energy": energies.mean().item(), "uncertainty": energies.std().item()}


def write_models() -> list[dict[str, Any]]:
    """See projects.py."""
    torch.manual_seed(0)
    torch.save(EnergyModel().state_dict(), "potentials.pt")
    return generate_molecules(PROJECT_RECORDS)


def load_service() -> EnergyCalculator:
    """See projects.py."""
    model = EnergyModel().eval()
    model.load_state_dict(torch.load("potentials.pt"))
    return EnergyCalculator(model)
