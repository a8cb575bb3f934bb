"""Words such as None stay values in a CSV table if `data` or a model has them as values."""

from __future__ import annotations

import pandas as pd
from lightgbm import LGBMRegressor

import ensemblectl
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.data.tables.column_values import NULL_TEXT
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemblectl.data.files import TextFormat, find_sources, read_selected
from support.saving import read_spec

HOUSES = pd.DataFrame({"fence": pd.Categorical(["None", "NA", "Wire"] * 30)})


def read_words(manifest):
    """Return what the server reads from a CSV column with None, NA and null."""
    spec = read_spec(manifest)
    request = spec["transforms"][0]["options"] if "transforms" in spec else spec
    schema = TableSchema([ItemSpec.model_validate(fields) for fields in request["inputs"]])
    file = manifest.with_name("request.csv")
    file.write_text("fence\nNone\nNA\nnull\n")
    columns = read_selected(find_sources(file), schema, TextFormat())
    return schema.to_inputs(columns)["texts"].ravel().tolist()


def test_word_that_only_the_model_knows_is_a_value(tmp_path):
    model = LGBMRegressor(n_estimators=2, n_jobs=1, verbose=-1).fit(HOUSES, HOUSES.fence.cat.codes)
    data = pd.DataFrame({"fence": pd.Categorical(["None", "Wire"])})

    report = ensemblectl.save(tmp_path, {"trees": model}, data=data, verify=False)

    assert read_words(report.manifest) == ["None", "NA", NULL_TEXT]


def test_word_in_a_record_beyond_the_sample_is_a_value(tmp_path):
    data = pd.DataFrame({"fence": ["Wire", "NA", *["Wire"] * 5000]})

    report = ensemblectl.save(tmp_path, {"gaps": lambda frame: frame.isna().to_numpy(float)}, data=data, verify=False)

    assert read_words(report.manifest) == [NULL_TEXT, "NA", NULL_TEXT]
