"""`factor_sums.py FOLDER NAME` writes updates with factors, and prints the digest of the sum of all
that are in the folder. Each name has its own updates, and adds in its own order."""

import hashlib
import sys
from pathlib import Path

import numpy as np

from p2pfl.epochs.rules.local.author import Author
from p2pfl.epochs.rules.local.pieces import Pieces
from p2pfl.epochs.rules.model.coding import unpack_products
from p2pfl.epochs.rules.model.common import NO_MOVE, CommonModel
from p2pfl.epochs.rules.model.products import MatrixPlace

MATRIX, SIZE = MatrixPlace(0, 300, 256), 300 * 256


def main(folder, name):
    rng = np.random.default_rng(list(name.encode()))
    first = np.arange(-SIZE // 2, SIZE // 2, dtype=np.float32) / 8000  # some need a carry
    for number in range(1, 9):
        z = first + rng.standard_normal(SIZE, np.float32) / 20
        content, move = Author(rng, [MATRIX]).take(Pieces([z]), first, 1000 * number, 0.6)
        assert move.products
        (folder / f"{name}-{number}").write_bytes(content.factors)
    model = CommonModel(first)
    for path in rng.permutation(sorted(folder.iterdir())):
        model.add(NO_MOVE._replace(products=unpack_products(path.read_bytes(), SIZE, None)))
    sys.stdout.write(hashlib.sha256(model.weights.tobytes()).hexdigest())


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
