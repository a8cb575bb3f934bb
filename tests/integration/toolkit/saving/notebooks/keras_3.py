"""Saves two Keras 3 models from a GPU. One is exported, and the other serves eagerly on that GPU."""

import keras
import numpy as np
import yaml

import ensemblectl
from support.saving import assert_same_results


class Square(keras.layers.Layer):
    def call(self, rows):
        return rows * rows


def make_model(layer):
    inputs = {"peptide": keras.Input((4,), name="peptide"), "length": keras.Input((1,), name="length")}
    head = keras.layers.Dense(2, kernel_initializer="ones")  # the stub has no random generator
    return keras.Model(inputs, head(layer(keras.layers.concatenate(list(inputs.values())))))


def prepare(record):
    return {"peptide": record["x"][None, :4], "length": record["x"][None, 4]}  # Keras adds the last axis


def combine(outputs, _):
    return (outputs["plain"] + outputs["custom"])[0]


def predict(record):
    outputs = {name: keras.ops.convert_to_numpy(model(prepare(record))) for name, model in models.items()}
    return combine(outputs, record)


models = {"plain": make_model(keras.layers.ReLU()), "custom": make_model(Square())}
members = {name: (model, prepare) for name, model in models.items()}
records = [{"x": row} for row in np.random.default_rng(0).normal(size=(6, 5)).astype(np.float32)]
report = ensemblectl.save("saved", members, combine, data=records[:3], verify=False)
assert report.formats == {"plain": "ONNX", "custom": "Python"}

document = yaml.safe_load(report.manifest.read_text())
document["spec"]["disableEngines"] = True
exported, eager = document["spec"]["members"]
exported |= {"batchSizes": [4], "deviceKinds": ["CPU"]}
eager |= {"batchSizes": [4], "deviceKinds": ["GPU"], "precision": "FP32Strict"}
report.manifest.write_text(yaml.safe_dump(document))
with ensemblectl.Ensemble.load(report.manifest) as ensemble:
    assert_same_results(ensemble.predict(records[3:]), list(map(predict, records[3:])))
