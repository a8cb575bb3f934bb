"""The costs of a simulated GPU. They are apart from `schedule`, because the toolkit sets them without NumPy."""

from __future__ import annotations

from pydantic import Field

from ensemble_runtime.config import Schema


class SimulatedCosts(Schema):
    """A simulated GPU's speedup over the measured CPU, and its transfer cost."""

    speedup: float = Field(8.0, gt=0, description="The speedup of operators that `speedups` does not list.")
    speedups: dict[str, float] = Field({}, description="By operator type, e.g. LSTM: a GPU gains little on few rows.")
    launch_us: float = Field(8.0, ge=0, description="Added to each operator.")
    latency_us: float = Field(15.0, ge=0, description="Applies to a copy in either direction.")
    gib_per_second: float = Field(12.0, gt=0, description="Applies to a copy in either direction.")
