"""`python -m` this module with `FILE WORDS`: runs a scenario's `code`, and then `p2pfl WORDS`."""

import runpy
import sys

from p2pfl.learning.task.modules import late_imports
from p2pfl.scenario.own_code import run_code

if __name__ == "__main__":
    run_code(sys.argv.pop(1))
    with late_imports():
        runpy.run_module("p2pfl", run_name="__main__")
