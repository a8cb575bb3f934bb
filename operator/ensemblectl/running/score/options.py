"""The options of a scoring run."""

from __future__ import annotations

from dataclasses import dataclass, field

from ensemblectl.clients.gateway.explanations import ExplanationTarget
from ensemblectl.data.inputs import DataOptions
from ensemblectl.util.choices import ScoreFormat


@dataclass(frozen=True)
class ScoreOptions:
    """The options of `ensemblectl score` that apply to every process of a run."""

    data: DataOptions = field(default_factory=DataOptions)
    ids: tuple[str, ...] = ()
    members: bool = False
    disagreement: bool = False
    format: ScoreFormat = ScoreFormat.PARQUET
    max_errors: int = 100
    include: tuple[str, ...] = ()
    """Outputs that are computed only on request."""
    explain: ExplanationTarget | None = None

    @property
    def parameters(self) -> dict[str, bool]:
        """The parameters of each request."""
        return {"return_members": self.members, "disagreement": self.disagreement}

    def to_args(self) -> list[str]:
        """Return the command-line options."""
        data = self.data
        values = {"columns": ",".join(data.columns), "pixels": data.pixels, **vars(data.text_format)}
        values |= {"format": self.format, "max-errors": str(self.max_errors)}
        flags = {"members": self.members, "disagreement": self.disagreement, "resize": data.resize}
        if self.explain is not None:
            flags["explain"] = True
            values |= {"explain-output": self.explain.output, "explain-class": self.explain.class_name}
        pairs = [*values.items(), *(("id", name) for name in self.ids), *(("include", name) for name in self.include)]
        arguments = [f"--{name}={value}" for name, value in pairs if value]
        arguments += [f"--{name}" for name, is_set in flags.items() if is_set]
        return arguments
