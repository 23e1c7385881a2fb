"""A ridge head from one secure sum: which digit does an image show?

    python examples/ridge_sum.py 1/3 --join invitation.txt --roster roster.toml --state-dir north

Run it at every site of the roster, each with its own part of the digits. A site adds X'X and X'Y of
its rows, and all solve the same pooled equations. For your own data, replace `x` and `y`, as by
embeddings and their classes. The total is exact, and can show single rows to the other sites.
"""

import argparse
import asyncio

import numpy as np

import p2pfl
from p2pfl.learning.datasets import digits

CLASSES = 10
PENALTY = 1.0


def with_bias(x: np.ndarray) -> np.ndarray:
    return np.c_[x, np.ones(len(x))]


async def ridge_head(node, x: np.ndarray, y: np.ndarray) -> np.ndarray:
    """(inputs + 1, classes) the weights for the rows of all sites."""
    x = with_bias(x)
    total = await node.sum("ridge head", x.T @ np.c_[x, np.eye(CLASSES)[y]])
    gram, moments = np.split(total, [x.shape[1]], axis=1)
    return np.linalg.solve(gram + PENALTY * np.eye(len(gram)), moments)


async def main(part: str, **options: str) -> None:
    number, parts = map(int, part.split("/"))
    x, y = (array[number - 1 :: parts] for array in digits().train)
    async with p2pfl.start_node(**options) as node:
        print(f"waiting for the other sites, with {len(y)} rows here", flush=True)
        weights = await ridge_head(node, x, y)
    test_x, test_y = digits().test
    print(f"accuracy {np.mean((with_bias(test_x) @ weights).argmax(axis=1) == test_y):.3f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("part", help="of the digits, as in 1/3")
    for option in ("--join", "--roster", "--state-dir"):
        parser.add_argument(option, required=True)
    asyncio.run(main(**vars(parser.parse_args())))
