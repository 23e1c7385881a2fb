"""A product in tiles is the whole one, and low rank leaves the threads of BLAS asleep."""

import os
import subprocess
import sys

import numpy as np
import pytest

from p2pfl.core.parameters.matmul import matmul

LOW_RANK_WORK = """
import sys, time
import numpy as np
from p2pfl.gossip.rules.low_rank import basis
from p2pfl.gossip.rules.low_rank.directions import Directions
from p2pfl.gossip.rules.low_rank.shapes import shapes_of
from tests.gossip.rules.low_rank.layouts import layout_of

layout = layout_of((8000, 200), (300, 1500), (1500, 300), (400, 400), (64, 9000))
shapes, rng = shapes_of(layout, int(sys.argv[1])), np.random.default_rng(0)
directions, update = Directions(shapes, rng), rng.standard_normal(layout.size, np.float32)
began = time.process_time(), time.thread_time()
for _ in range(3):
    list(directions.follow(update))
    side = directions.take_turn()
    list(basis.lifted(side.shapes, side.bases, update[: side.shapes.values]))
print((time.process_time() - began[0]) / (time.thread_time() - began[1]))
"""


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("shape", [(70, 11, 1000), (9, 5001, 9), (16, 90, 3001), (70, 1000, 11)])
def test_a_product_in_tiles_is_the_whole_one(shape, dtype):
    rng = np.random.default_rng(0)
    a, b = (rng.integers(-9, 9, sides).astype(dtype) for sides in (shape[:2], shape[1:]))
    product = matmul(a, b)
    assert product.dtype == dtype
    assert np.array_equal(product, a @ b)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs exact CPU times of threads, as on Linux")
@pytest.mark.parametrize("rank", [12, 48])
def test_the_work_of_low_rank_stays_in_the_calling_thread(rank, pytestconfig):
    # without the timeout, the threads would still spin from their start
    threads = {"OPENBLAS_NUM_THREADS": "2", "OPENBLAS_THREAD_TIMEOUT": "4"}
    all_per_own_cpu = subprocess.check_output(
        [sys.executable, "-c", LOW_RANK_WORK, str(rank)],
        env=os.environ | threads,
        cwd=pytestconfig.rootpath,
    )
    assert float(all_per_own_cpu) < 1.01
