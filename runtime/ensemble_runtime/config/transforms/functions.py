"""The options of the transform that runs the functions of an ensemble from `ensemblectl.save`."""

from __future__ import annotations

from typing import Annotated, Final, Literal
from urllib.parse import quote

from pydantic import Field, PlainValidator, StringConstraints, WithJsonSchema

from ensemble_runtime.config.base import MAX_MEMBERS, Name, Schema, optional
from ensemble_runtime.config.serving import MAX_DURATION_MS, MAX_TIMEOUT_MS, MAX_TRANSFORM_WORKERS
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec, TransformOptions
from ensemble_runtime.migrations.saved_folders import OLD_FUNCTIONS_ROLES

FUNCTIONS_ROLE = "functions"
ORIGINALS_ROLE = "originals"
PROJECT_ROLE = "project"
LARGE_FILE_ROLES = tuple(f"project-{number}" for number in range(1, 129))
"""Each large file of a project has one, so that it is uploaded and cached by its own digest."""
REPLICA_VARIABLE = "ENSEMBLES_REPLICA_TOKEN"
"""The environment variable by which the processes of a replica find their one copy of a project."""
WRITES_VARIABLE = "ENSEMBLES_WRITES_FOLDER"
"""The toolkit sets it for a server on the user's machine. It is the default of the option `writesFolder`."""
REHEARSAL_VARIABLE = "ENSEMBLES_REHEARSAL"
"""Set for a server that only checks a saved folder, and whose project must write nothing that lasts."""
MAX_PATHS = 64
LIST_KEY = "input"
"""The key of each record that is a bare list."""
JSON_TYPE = "application/json"
FORM_TYPE = "application/x-www-form-urlencoded"
MULTIPART_TYPE = "multipart/form-data"
AUTO_WORKERS: Final = "Auto"
MAX_APP_THREADS = 1024

_HeaderName = Annotated[str, StringConstraints(pattern=r"^[a-z0-9_.-]+$", max_length=256)]
_HeaderValue = Annotated[str, StringConstraints(pattern=r"^[ -~]*$", max_length=4096)]
_VariableName = Annotated[str, StringConstraints(pattern=r"^[^=\x00]+$", max_length=256)]
_Path = Annotated[str, Field(pattern=r"^[^\x00]+$", max_length=4096)]
_AbsolutePath = Annotated[str, Field(pattern=r"^/[^\x00]*$", max_length=4096)]


def _check_workers(value: object) -> int | str:
    if value == AUTO_WORKERS:
        return AUTO_WORKERS
    if type(value) is int and 1 <= value <= MAX_TRANSFORM_WORKERS:
        return value
    raise ValueError(f"got {value!r}, expected an integer from 1 to {MAX_TRANSFORM_WORKERS}, or {AUTO_WORKERS}")


_Workers = Annotated[
    int | str,
    PlainValidator(_check_workers),
    WithJsonSchema(
        {"x-kubernetes-int-or-string": True, "pattern": "^Auto$", "minimum": 1, "maximum": MAX_TRANSFORM_WORKERS}
    ),
]


class GpuNeeds(Schema):
    """The GPU memory and time of a worker of `predict`. `save` measures them on the records of `data`."""

    memory_mib: int = Field(ge=1, le=2**20, description="The weights and the peak of a record, without the context.")
    record_ms: float = Field(gt=0, le=86_400_000, description="The time of a record, from which the rate is predicted.")
    busy_ms: float | None = optional("The part of that time in which kernels run. Further workers fill the rest.", gt=0)


class AppOptions(Schema):
    """The request with which `save` and the checks send a record to a web app, and the settings of its own server."""

    path: str = Field(pattern=r"^/[^\x00-\x1f#]*$", max_length=2048, description="The path, with any query.")
    method: Literal["GET", "POST"] = Field("POST", description="With GET, a record is sent as the query.")
    content_type: _HeaderValue = Field(JSON_TYPE, description="The media type, which decides how a record is encoded.")
    headers: dict[_HeaderName, _HeaderValue] = Field(
        {}, max_length=32, description="Further headers. `$NAME` in a value stands for an environment variable."
    )
    workers: _Workers | None = optional(
        "Its processes, or Auto for as many as the plan needs. Default: 1. `serving.transformWorkers` overrides it."
    )
    threads: int | None = optional("The threads of each process of a WSGI app. Default: 1.", ge=1, le=MAX_APP_THREADS)
    timeout_ms: float | None = optional(
        "gunicorn's `timeout`, for a WSGI app with one thread. `serving.timeoutMs` overrides it.",
        gt=0,
        le=MAX_TIMEOUT_MS,
    )
    drain_ms: float | None = optional(
        "gunicorn's `graceful_timeout`. Default: 30000. `serving.drainMs` overrides it.", ge=0, le=MAX_DURATION_MS
    )

    @property
    def posts_json(self) -> bool:
        """Whether a record is posted as JSON."""
        return self.method == "POST" and self.content_type.partition(";")[0].strip().endswith("json")

    def split_target(self) -> tuple[bytes, bytes]:
        """Return the path and the query, as a client sends them."""
        path, _, query = quote(self.path, safe="/?=&%:@+,;").encode().partition(b"?")
        return path, query


class FunctionsOptions(TransformOptions):
    """Runs the file `functions` of `ensemblectl.save`."""

    type_name = "Functions"
    implementation = "ensemble_runtime.programs.functions.loading:load_functions"
    required_files = (FUNCTIONS_ROLE,)
    optional_files = (*OLD_FUNCTIONS_ROLES, ORIGINALS_ROLE, PROJECT_ROLE, *LARGE_FILE_ROLES)
    runs_code = True
    has_expensive_calls = True

    inputs: tuple[ItemSpec, ...] = Field(min_length=1, max_length=64, description="The inputs of a record.")
    outputs: tuple[ItemSpec, ...] | None = Field(
        None, min_length=1, max_length=64, description="The results of `combine` or `postprocess`, if there is one."
    )
    batched: bool = Field(False, description="The functions run once for the records of many requests.")
    postprocess: bool = Field(False, description="The last function gets the rule's output, and not each member's.")
    predict: bool = Field(False, description="One function calls the members, and returns the results.")
    app: AppOptions | None = optional("The project is a web app, which gets all requests to the HTTP port.")
    named_results: bool = Field(False, description="The result is a mapping, so even a single output has its name.")
    sent_records: bool = Field(False, description="It has no effect: record functions always get the JSON as sent.")
    exact_results: bool = Field(False, description="JSON responses keep a result that is a list of one number.")
    list_records: bool = Field(False, description="Each record is a bare list, which the only input holds.")
    side_effects: bool = Field(
        False,
        description=(
            "The functions write or send something, keep state or are random, so they run only for a client's record, "
            "and once."
        ),
    )
    stateful: bool = Field(
        False, description="The functions keep state between records, so `serving.transformWorkers` defaults to 1."
    )
    variables: dict[_VariableName, str] = Field(
        {}, max_length=256, description="Defaults of environment variables. The server's own environment wins."
    )
    required_variables: tuple[_VariableName, ...] = Field(
        (), max_length=256, description="Environment variables without which a replica does not start."
    )
    external_paths: tuple[_AbsolutePath, ...] = Field(
        (), max_length=MAX_PATHS, description="Unstored paths that the functions read. A replica needs each to start."
    )
    written_paths: tuple[_Path, ...] = Field(
        (), max_length=MAX_PATHS, description="Files that the functions write, and folders, which end with a slash."
    )
    writable_paths: tuple[_Path, ...] = Field(
        (), max_length=MAX_PATHS, description="Stored files that an app's other routes may write. They need a volume."
    )
    writes_folder: _AbsolutePath | None = optional(
        "The folder that keeps what a project writes in its own. Default with `up`: `written`, beside the manifest."
    )
    discard_writes: bool = Field(False, description="Written files may be lost where a replica cannot keep them.")
    time_zone: str | None = optional("The local time zone of the functions, unless TZ is set.", max_length=64)
    gpu: GpuNeeds | None = optional("The workers of `predict` run on GPUs, with all its models.")
    modules: tuple[Name, ...] = Field(
        (), max_length=MAX_MEMBERS, description="The members that run on a GPU as the program's own torch modules."
    )
    gpu_tolerance: float | None = optional(
        "If `save` has run the program on a GPU: the difference in its results that rounding explains.", gt=0, le=1
    )
    varying_results: tuple[tuple[str, ...], ...] = Field(
        (),
        max_length=64,
        description="The keys of each part of the result that is never compared, such as a timestamp.",
    )

    def derive_signature(self, parts: ItemSignature) -> ItemSignature:
        """See `TransformOptions.derive_signature`."""
        if self.batched and any(spec.media_types for spec in self.inputs):
            raise ValueError("files differ in size and cannot be batched; remove `batched`")
        if self.postprocess and self.outputs is None:
            raise ValueError("`postprocess` needs `outputs`; save the ensemble again")
        if self.batched and self.predict:
            raise ValueError("`batched` excludes `predict`; save the ensemble again")
        if self.batched and self.side_effects:
            raise ValueError("`sideEffects` excludes `batched`, which repeats records; save the ensemble again")
        self._check_gpu_options()
        if self.app is not None and not self.predict:
            raise ValueError("`app` needs `predict`; save the ensemble again")
        return ItemSignature(self.inputs, self.outputs or parts.outputs)

    def _check_gpu_options(self) -> None:
        if self.gpu is not None and not self.predict:
            raise ValueError("`gpu` needs `predict`; remove it")
        if self.modules and (self.gpu is not None or not self.predict):
            raise ValueError("`modules` needs `predict`, and excludes `gpu`; save the ensemble again")

    @property
    def is_batched(self) -> bool:
        """See `TransformOptions.is_batched`."""
        return self.batched

    @property
    def reads_members(self) -> bool:
        """See `TransformOptions.reads_members`."""
        return self.outputs is not None and not self.postprocess

    @property
    def was_saved_on_gpu(self) -> bool:
        """Whether the program needs a GPU to be fast, so that no check and no profile runs it on a CPU."""
        return self.gpu_tolerance is not None

    @property
    def last_function(self) -> str:
        """The name of the function that returns the results."""
        if self.predict:
            return "predict"
        return "postprocess" if self.postprocess else "combine"

    def list_varying_keys(self, output: str) -> list[tuple[str, ...]]:
        """Return the keys of each varying part within an output. No key at all stands for the whole output."""
        if not self.named_results:
            return list(self.varying_results)
        return [keys[1:] for keys in self.varying_results if keys[:1] == (output,)]

    def returns_members(self, parts: ItemSignature) -> bool:
        """See `TransformOptions.returns_members`."""
        return not self.reads_members

    def keeps_outputs(self, parts: ItemSignature) -> bool:
        """See `TransformOptions.keeps_outputs`."""
        return self.outputs is None
