"""What holds for all tests: each is in one of two tiers, and none fails on a slow machine."""

from __future__ import annotations

import ctypes
import gc
import itertools
import os
import re
import signal
import socket
import sys
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings, strategies

from tests import timeouts
from tests.docs import elsewhere
from tests.tiers import further_combinations, unlisted_slow_cases

# several tests run at a time, and threads of numpy that wait for a core spin; before numpy starts
os.environ |= dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")

# hypothesis measures how long an example, and making it, takes: that is a property of the machine
settings.register_profile(
    "p2pfl", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("p2pfl")

# tests start many nodes: each would compile p2pfl anew where Python is told to keep no bytecode
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
os.environ.pop("P2PFL_RESUME", None)

# A shell script ignores Ctrl-C in its background jobs, and every process that a test starts would
# inherit that. A handler is not inherited, so they get the default.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

gc.disable()  # importing torch and collecting make a million objects, and hardly any garbage

if sys.platform == "win32":
    collect_ignore = ["storage/test_owners.py"]  # Windows has no root

    if hasattr(ctypes.windll.ntdll, "wine_get_version"):
        # Wine reports success and makes no link; refuse, as Windows does for most users.
        def _refuse_link(*_, **__):
            raise PermissionError("Wine has no symbolic links")

        os.symlink = _refuse_link

    @pytest.fixture(autouse=True)
    def _own_state_directories(monkeypatch, tmp_path_factory):
        """Tests move them with XDG_STATE_HOME, which Windows ignores; keep the user's own safe."""
        home = str(tmp_path_factory.mktemp("home"))
        monkeypatch.setenv("WIN_PD_OVERRIDE_LOCAL_APPDATA", home)
        monkeypatch.setattr(
            "platformdirs.user_state_dir",
            lambda name: str(Path(os.environ.get("XDG_STATE_HOME", home), name)),
        )


@pytest.fixture(autouse=True, scope="session")
def _homes(tmp_path_factory):
    """Nodes keep their user's keys in the folder of states; this one serves shared fixtures."""
    folder = tmp_path_factory.mktemp("homes")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(folder / "shared"))
        yield (folder / str(number) for number in itertools.count())


@pytest.fixture(autouse=True)
def _own_home(_homes):
    """Each test is a new user, with no key and no node yet."""
    with pytest.MonkeyPatch.context() as patch:  # a test may undo its `monkeypatch`
        patch.setenv("XDG_STATE_HOME", str(next(_homes)))
        yield


@pytest.fixture(autouse=True, scope="session")
def _unreachable_from_the_network():
    """A few tests must listen on every address; on Linux, only loopback gets through to them."""
    create_server = socket.create_server

    def on_loopback(address, **options):
        server = create_server(address, **options)
        if sys.platform == "linux" and address[0] in ("", "::", "0.0.0.0"):
            server.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        return server

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket, "create_server", on_loopback)
        yield


_TESTS = Path(__file__).parent
_SLOW_FOLDERS = [_TESTS / "integration", _TESTS / "page"]
_EXTENDED = _TESTS / "extended"
_EXTENDED_TIMEOUT_S = 6 * 3600
"""Only a test that hangs should meet this; some take many minutes on an idle machine."""
_ALL_SLOW = re.compile(rb"^pytestmark = .*pytest\.mark\.slow", re.MULTILINE)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare the quick tier the files of only slow tests, some of which take seconds to import."""
    if config.option.markexpr == "not slow" and collection_path.suffix == ".py":
        return bool(_ALL_SLOW.search(collection_path.read_bytes())) or None
    return None


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """Move to the extended tier what `each_choice` and `ci_cases` leave out."""
    made = yield
    if isinstance(made, list):
        cases = [one for one in made if not one.get_closest_marker("extended")]
        if cases and (mark := cases[0].get_closest_marker("each_choice")):
            for case in further_combinations(cases, **mark.kwargs):
                case.add_marker(pytest.mark.extended)
        if cases and (mark := cases[0].get_closest_marker("ci_cases")):
            for case in unlisted_slow_cases(cases, mark.args):
                case.add_marker(pytest.mark.extended)
    return made


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark what needs real processes or a browser as `slow`, unless it is a `smoke` test.

    The tests of `make test-extended` also get more time than the others.
    """
    folders = {path: set(path.parents) for path in {item.path for item in items}}
    for item in items:
        is_costly = not folders[item.path].isdisjoint(_SLOW_FOLDERS)
        is_costly |= "chromium" in getattr(item, "fixturenames", ())
        is_costly |= item.get_closest_marker("extended") is not None
        if is_costly and not item.get_closest_marker("smoke"):
            item.add_marker(pytest.mark.slow)
        if item.get_closest_marker("extended") or _EXTENDED in folders[item.path]:
            item.add_marker(pytest.mark.timeout(_EXTENDED_TIMEOUT_S))


class _FrozenImports:
    """Exempts imported modules from the full garbage collection that each simulation starts with.

    Tests import large libraries late too: torch's first optimizer alone would add over a tenth of
    a second to every later simulation. Freezing stays rare, since a frozen object that later
    becomes garbage in a cycle would never warn of its unclosed socket.
    """

    LIBRARY_MODULES = 100
    OBJECTS_PER_COLLECTION = 20_000
    """With the usual 700, a library that is imported late is scanned again and again."""
    _modules = 0

    def pytest_collection(self) -> None:
        # At its first use, hypothesis asks the collector who holds its generator. A frozen holder
        # is invisible, which it warns of from Python 3.14 on.
        given(strategies.none())(lambda _: None)()

    def pytest_collection_finish(self) -> None:
        self._freeze()  # without a collection: no test has run, so no garbage has to warn
        gc.set_threshold(self.OBJECTS_PER_COLLECTION)
        gc.enable()

    def pytest_runtest_logfinish(self) -> None:
        if len(sys.modules) >= self._modules + self.LIBRARY_MODULES:
            gc.collect()
            self._freeze()

    def pytest_unconfigure(self) -> None:
        gc.unfreeze()  # or triton, which torch's CUDA build loads, reports its objects as leaked

    def _freeze(self) -> None:
        gc.freeze()
        self._modules = len(sys.modules)


class _StaggeredCollection:
    """Lets each worker of xdist begin to collect at another place.

    In a clean clone, half of a collection goes into what is cached afterwards: bytecode, rewritten
    assertions, and the constants that hypothesis reads from each module. Workers that went in the
    same order would all do that for every file, at the same moment.

    Args:
        start: the share of the folder `tests` that this worker collects last.
    """

    def __init__(self, start: float) -> None:
        self._start = start
        self._places: dict[str, int] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector: pytest.Collector):
        report = yield
        if collector.path == _TESTS and report.passed:
            found = report.result
            self._places = {one.path.name: place for place, one in enumerate(found)}
            first = int(self._start * len(found))
            report.result = found[first:] + found[:first]
        return report

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]):
        """All workers must list the tests in one order."""
        items.sort(key=lambda item: self._places.get(item.nodeid.split("::")[0].split("/")[1], 0))
        return (yield)


@pytest.fixture
def plain_documents(monkeypatch):
    """Have nodes send their documents uncompressed, so that a test can read them in packets."""
    monkeypatch.setattr("p2pfl.node.peers.documents._COMPRESSED_FROM", float("inf"))


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_FrozenImports())
    config.pluginmanager.register(timeouts)
    config.pluginmanager.register(elsewhere)
    if (worker := getattr(config, "workerinput", None)) and config.args == ["tests"]:
        number = int(worker["workerid"].removeprefix("gw"))
        config.pluginmanager.register(_StaggeredCollection(number / worker["workercount"] % 1))
