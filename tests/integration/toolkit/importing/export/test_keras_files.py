"""Exported `.keras` files give the results of Keras."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from ensemble_runtime.errors import EnsembleError

# `save` stores this variable if it is set, so it must not reach the tests of other files.
with pytest.MonkeyPatch.context() as patch:
    patch.setenv("KERAS_BACKEND", "torch")
    keras = pytest.importorskip("keras")
layers = keras.layers
RANDOM = np.random.default_rng(0)


@pytest.fixture(autouse=True)
def keras_backend(monkeypatch: pytest.MonkeyPatch) -> None:
    """An export in this process sets the variable too, and this removes it afterwards."""
    monkeypatch.setenv("KERAS_BACKEND", "torch")


def dense():
    return [layers.Normalization(mean=1, variance=4), layers.Dense(8, "relu"), layers.Dropout(0.5)]


def convolutional():
    return [layers.Conv2D(4, 3, 2, "same"), layers.BatchNormalization(), layers.MaxPooling2D(), layers.Flatten()]


def attention():
    inputs = keras.Input((5, 4))
    attended = layers.LayerNormalization()(layers.MultiHeadAttention(2, 4)(inputs, inputs))
    return [keras.Model(inputs, layers.GlobalAveragePooling1D()(attended))]


@pytest.mark.parametrize(
    ("body", "shape"),
    [
        (dense, (4,)),
        pytest.param(convolutional, (16, 16, 3), marks=pytest.mark.slow),
        pytest.param(attention, (5, 4), marks=pytest.mark.slow),
        pytest.param(lambda: [layers.LSTM(4, return_sequences=True), layers.GRU(4)], (5, 2), marks=pytest.mark.slow),
    ],
)
def test_folds_equal_keras(export, predict, body, shape):
    folds = [keras.Sequential([keras.Input(shape), *body(), layers.Dense(3, "softmax")]) for _ in range(2)]
    for i, fold in enumerate(folds):
        fold.save(f"fold{i}.keras")
    export("fold0.keras", "fold1.keras")
    x = RANDOM.normal(size=(7, *shape)).astype(np.float32)
    expected = np.mean([fold.predict(x, verbose=0) for fold in folds], axis=0)
    np.testing.assert_allclose(predict(x, "--strict")["output"], expected, atol=1e-5)


@pytest.mark.slow
def test_named_inputs_and_outputs_are_kept(export, predict):
    inputs = {"size": keras.Input((2,), name="size"), "city": keras.Input((), dtype="int32", name="city")}
    joined = layers.Concatenate()([inputs["size"], layers.Embedding(5, 2)(inputs["city"])])
    model = keras.Model(inputs, [layers.Dense(1, name=name)(joined) for name in ("price", "demand")])
    model.save("net.keras")
    export("net.keras")
    x = {"size": RANDOM.normal(size=(4, 2)).astype(np.float32), "city": np.arange(4, dtype=np.int32)}
    found = predict(x, "--task", "regression")
    np.testing.assert_allclose([found["price"], found["demand"]], model.predict(x, verbose=0), atol=1e-5)


def test_lambda_layer_is_rejected(export):
    keras.Sequential([keras.Input((4,)), layers.Lambda(lambda x: 2 * x)]).save("net.keras")
    with pytest.raises(EnsembleError, match="Lambda or custom layer"):
        export("net.keras")


def test_damaged_file_gives_one_line(export):
    keras.Sequential([keras.Input((4,)), layers.Dense(2)]).save(path := Path("net.keras"))
    whole = path.read_bytes()
    for content in (whole[:-100], whole[:-3000] + bytes(2000) + whole[-1000:]):
        path.write_bytes(content)
        with pytest.raises(EnsembleError, match=r"^net.keras: [^\n]*corrupt[^\n]*$"):
            export("net.keras")


@pytest.mark.slow
def test_masked_tokens_equal_keras(export, predict):
    body = [layers.Embedding(9, 4, "normal", mask_zero=True), layers.Bidirectional(layers.LSTM(4))]
    model = keras.Sequential([keras.Input((4,)), *body, layers.Dense(2)])
    model.save("net.keras")
    export("net.keras")
    x = np.array([[3, 8, 0, 0], [0, 0, 5, 1], [7, 6, 5, 4]], np.float32)
    np.testing.assert_allclose(predict(x, "--task", "regression")["output"], model.predict(x, verbose=0), atol=1e-6)


@pytest.mark.slow
def test_mixed_precision_is_exported_as_fp32(export, predict):
    model = keras.Sequential([keras.Input((4,)), *(layers.Dense(8, dtype="mixed_bfloat16") for _ in range(2))])
    model.save("net.keras")
    export("net.keras")
    x, (first, _, second, _) = RANDOM.normal(size=(3, 4)).astype(np.float32), model.get_weights()
    np.testing.assert_allclose(predict(x, "--task", "regression")["output"], x @ first @ second, atol=1e-5)
