"""Saves a Keras 2 model with named inputs and a layer of its own, and serves other records."""

import numpy as np
import tf_keras as keras

import ensemblectl
from support.saving import assert_serves


class Square(keras.layers.Layer):
    def call(self, rows):
        return rows * rows


def prepare(record):
    return {"peptide": record["x"][None, :4], "length": record["x"][None, 4]}


keras.utils.set_random_seed(0)
inputs = [keras.Input((4,), name="peptide"), keras.Input((1,), name="length")]
hidden = keras.layers.Dropout(0.5)(Square()(keras.layers.concatenate(inputs)))
model = keras.Model(inputs, keras.layers.Dense(2)(hidden))

records = [{"x": row} for row in np.random.default_rng(0).normal(size=(6, 5)).astype(np.float32)]
members = {"m": (model, prepare)}
report = ensemblectl.save("saved", members, lambda outputs, _: outputs["m"][0], data=records[:3], verify=False)
assert [warning for warning in report.warnings if "Keras 2" in warning]
assert_serves(report.manifest, records[3:], lambda record: model.predict(prepare(record), verbose=0)[0])
