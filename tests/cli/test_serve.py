"""`p2pfl serve` as a process."""

import asyncio
import json
import re
import signal
import subprocess
import sys
from http.client import HTTPConnection

import numpy as np
import pytest

from tests.cli.commands import refusal
from tests.prediction import test_task_model as tasks
from tests.products.tables.made_up import patients, write
from tests.products.tables.test_nodes import STATE, train


@pytest.mark.slow
def test_it_serves_on_loopback_until_ctrl_c(tmp_path):
    train(write(tmp_path / "north.csv", patients(100)), **STATE)
    command = [sys.executable, "-W", "error", "-m", "p2pfl", "serve", tmp_path / "north"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([*command, "--port", "0"], **pipes) as process:
        try:
            said = "".join(process.stdout.readline() for _ in range(3))
            port = re.search(r"up to 10 MB .* http://127\.0\.0\.1:(\d+)/v1/predict", said)[1]
            client = HTTPConnection("127.0.0.1", int(port))
            client.request("POST", "/v1/predict", '{"age": 70, "ward": "west", "pulse": 60}')
            assert f"serving {json.load(client.getresponse())['model']}" in said
            client.close()
            assert "another --port" in refusal("serve", tmp_path / "north", "--port", port)
            process.send_signal(signal.SIGINT)
            assert (process.communicate()[1], process.returncode) == ("", 0)
        finally:
            process.kill()


@pytest.mark.slow
def test_it_serves_the_model_of_a_task(tmp_path):
    (task := tmp_path / "task.py").write_text(tasks.TASK)
    np.save(f"{task}.npy", tasks.X)
    own = asyncio.run(tasks.train(task, state := tmp_path / "state"))
    assert "is for a table" in refusal("serve", state, "--task", task, "--missing", "?")
    command = [sys.executable, "-W", "error", "-m", "p2pfl", "serve", state, "--task", task]
    with subprocess.Popen([*command, "--port", "0"], stdout=subprocess.PIPE, text=True) as process:
        try:
            said = "".join(process.stdout.readline() for _ in range(3))
            client = HTTPConnection("127.0.0.1", int(re.search(r":(\d+)/v1/predict", said)[1]))
            client.request("POST", "/v1/predict", "[[1, 2, 3]]")
            outputs = json.load(client.getresponse())["outputs"]
            client.close()
        finally:
            process.kill()
    np.testing.assert_allclose(outputs, own.predict([[1, 2, 3]]))
