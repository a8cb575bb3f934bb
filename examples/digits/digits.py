"""scikit-learn's 1,797 handwritten digits, split into 800 training, 200 validation and 797 held-out images."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from sklearn.datasets import load_digits

TRAINING = 800
VALIDATION = 200


@dataclass(frozen=True)
class Images:
    """Grey values (rows, 64) as float32 from 0 to 16, and each row's label."""

    pixels: NDArray[np.float32]
    digits: NDArray[np.int64]

    def pick(self, rows: NDArray[np.int64]) -> Images:
        return Images(self.pixels[rows], self.digits[rows])


def split_digits(seed: int) -> tuple[Images, Images, Images]:
    """Return the training, validation and held-out images."""
    pixels, digits = load_digits(return_X_y=True)
    everything = Images(pixels.astype(np.float32), digits.astype(np.int64))
    order = np.random.default_rng(seed).permutation(len(digits))
    parts = np.split(order, [TRAINING, TRAINING + VALIDATION])
    return everything.pick(parts[0]), everything.pick(parts[1]), everything.pick(parts[2])


def save_held_out(images: Images, folder: Path) -> None:
    """Write held-out.npz. Call this last: the demo takes the file as a sign that all models exist."""
    np.savez(folder / "held-out.npz", image=images.pixels, digit=images.digits)
