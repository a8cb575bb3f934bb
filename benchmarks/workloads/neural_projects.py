"""Six neural projects after `ensemblectl save` and plain `up`, beside their own code in mosec.

projects.py describes the environment variables.
"""

from __future__ import annotations

from benchmarks.harness.common import Effort, Report, main
from benchmarks.workloads.projects import Project, measure_projects

PROJECTS = (
    Project("splice-sites", "breadth_splicing", "two DNA sequences for each of twelve small 1D convolutional networks"),
    Project("answer-quality", "breadth_answers", "a tokenizer and four folds of a small DeBERTa"),
    Project("heartbeats", "neural_heartbeats", "three small TorchScript folds in a wrapper that is in training mode"),
    Project("molecular-energies", "breadth_molecules", "one module around eight potentials, which branch on elements"),
    Project("brain-segmentation", "breadth_brains", "four tiles of a scan for three folds of a small 3D U-Net"),
    Project("leaves", "neural_leaves", "a small image classifier that loads the weights of five folds in each call"),
)


def measure_neural_projects(effort: Effort) -> Report:
    """Measure the selected projects. Their networks have random weights."""
    return measure_projects(PROJECTS, effort)


if __name__ == "__main__":
    main(measure_neural_projects, seconds=3, rounds=3)
