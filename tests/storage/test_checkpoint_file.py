"""Checkpoints: what was saved comes back, damage is noticed, and a model is exported whole.

Crashes: tests/lan/test_killed.
"""

from __future__ import annotations

import errno
import itertools
import json
import subprocess
import sys
import threading
import tracemalloc
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import fields, replace
from hashlib import blake2b
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import numpy as np
import pytest
from blake3 import blake3
from hypothesis import example, given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp
from safetensors import safe_open
from safetensors.numpy import load_file

from p2pfl import __version__
from p2pfl.core.parameters import Entry, Layout, Vector
from p2pfl.core.results.provenance import UNKNOWN, Provenance
from p2pfl.errors import ConfigError, StateError
from p2pfl.ports import OPTIMIZER, Checkpoint
from p2pfl.storage.checkpoint_file import (
    FROZEN,
    KEPT_AS,
    METADATA,
    NEWEST,
    PREVIOUS,
    RESERVED,
    Checkpoints,
    newest,
    read,
    read_about,
    read_frozen,
)
from p2pfl.storage.export import export
from p2pfl.support import files, system
from tests.platforms import needs_posix

NODE = "0123456789abcdef" * 2
LAYOUT = Layout((Entry("fc.weight", (3, 2)), Entry("fc.bias", (2,)), Entry("scale", ())))
LARGE, LARGE_MB = Layout((Entry("w", (2_000_000,)),)), 8


def store(directory: Path, layout: Layout = LAYOUT, swarm: str = "digits") -> Checkpoints:
    return Checkpoints(directory, layout, swarm=swarm, node=NODE, incarnation=3, wall=lambda: 1.7e9)


def state(value: float, layout: Layout = LAYOUT) -> Checkpoint:
    x = np.full(layout.size, value, np.float32)
    return Checkpoint(x, x + 1, x + 2, int(value), 5, 2, {"b" * 32: "10.0.0.2:4000"})


def value_of(saved: Checkpoint | None) -> float | None:
    if saved is None:
        return None
    (value,) = set(saved.weights.tolist())
    assert saved.age == value
    return value


names = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=12).filter(
    lambda name: name.isprintable() and not name.startswith(RESERVED) and name != METADATA
)
layouts = st.dictionaries(names, st.lists(st.integers(0, 4), max_size=3), max_size=5).map(
    lambda shapes: Layout(tuple(Entry(name, tuple(shape)) for name, shape in shapes.items()))
)


@st.composite
def laid_out(draw: st.DrawFn) -> tuple[Layout, Checkpoint]:
    layout, count = draw(layouts), st.integers(0, 2**70)
    finite = st.floats(width=32, allow_nan=False, allow_infinity=False)
    flat = hnp.arrays(np.float32, layout.size, elements=finite)
    extra = st.none() | flat
    counts, is_last = (draw(count), draw(count), draw(count)), draw(st.booleans())
    saved = Checkpoint(draw(flat), draw(extra), draw(extra), *counts, is_last=is_last)
    rates = draw(st.sampled_from([(0.01, 0.1), None]))
    return layout, replace(saved, correction=draw(extra), rates=rates)


# --- round trip ---------------------------------------------------------------------------------


@settings(max_examples=40)
@given(laid_out())
def test_load_gives_bit_for_bit_what_was_saved_and_so_does_safetensors(
    case: tuple[Layout, Checkpoint],
) -> None:
    layout, saved = case
    with TemporaryDirectory() as directory:
        store(Path(directory), layout).save(saved)
        found = store(Path(directory), layout).load()
        arrays = load_file(Path(directory) / NEWEST)
    for field in fields(Checkpoint):
        ours, theirs = getattr(saved, field.name), getattr(found, field.name)
        assert np.array_equal(ours, theirs) if isinstance(ours, np.ndarray) else ours == theirs
    expected: dict[str, Vector] = dict(layout.views(saved.weights))
    more = {"momentum": saved.momentum, "previous": saved.previous, "correction": saved.correction}
    expected |= {f"p2pfl:{name}": vector for name, vector in more.items() if vector is not None}
    assert arrays.keys() == expected.keys()
    for name, array in expected.items():
        assert (arrays[name].shape, arrays[name].dtype) == (array.shape, np.float32)
        assert arrays[name].tobytes() == array.tobytes()


def test_peers_provenance_and_the_state_of_the_learner_come_back(tmp_path: Path) -> None:
    learner = {"count": np.array([2**40 + 1]), f"{OPTIMIZER}m": np.ones((2, 3), np.float16)}
    provenance = Provenance(5.0, 7, {NODE: "north"}, steps_apart=2, run=3)
    store(tmp_path).save(replace(state(7), learner=learner, provenance=provenance))
    found = store(tmp_path).load()
    assert (found.peers, found.provenance) == (state(7).peers, provenance)
    for name, array in learner.items():
        np.testing.assert_array_equal(found.learner[name], array, strict=True)
    lean = newest(tmp_path, training=False).saved
    assert (lean.momentum, list(lean.learner)) == (None, ["count"])


@needs_posix
def test_only_the_owner_may_read_checkpoints_kept_models_and_frozen_values(tmp_path: Path) -> None:
    checkpoints = store(tmp_path)
    for value in (1, 2):
        checkpoints.save(state(value))
    checkpoints.save_as(tmp_path / "kept", state(1), "best")
    checkpoints.save_frozen(lambda: {"table": np.ones(2)})
    assert [path.stat().st_mode & 0o777 for path in tmp_path.iterdir()] == [0o600] * 4


def test_frozen_values_are_written_once_for_each_model(tmp_path: Path) -> None:
    for layout, value, kept in [(LAYOUT, 1, 1), (LAYOUT, 2, 1), (LARGE, 3, 3)]:
        store(tmp_path, layout).save_frozen({"table": np.array([value])}.copy)
        assert read_frozen(tmp_path / FROZEN, layout.digest)["table"].tolist() == [kept]


def test_a_file_that_is_rewritten_keeps_its_swarm_but_not_what_described_its_model(tmp_path):
    store(tmp_path).save_as(
        tmp_path / "old", replace(state(1), provenance=Provenance(5.0, 1)), "best"
    )
    assert read_about(tmp_path / "old")[KEPT_AS] == "best"
    with (tmp_path / "new").open("wb") as file:
        read(tmp_path / "old").write_as(file, replace(state(2), peers={}), {"privacy": "none"})
    new = read(tmp_path / "new")
    assert (value_of(new.saved), new.saved.peers, new.saved.provenance) == (2, {}, UNKNOWN)
    assert [*map(new.about.get, ("swarm", "privacy", KEPT_AS))] == ["digits", "none", None]


@pytest.mark.parametrize("is_last", [False, True])
def test_only_a_last_checkpoint_stays_in_memory_if_it_cannot_be_written(tmp_path, is_last):
    checkpoints = store(tmp_path / "absent")
    with pytest.raises(FileNotFoundError):
        checkpoints.save(replace(state(1), is_last=is_last))
    assert (checkpoints.unsaved is not None) == is_last
    (tmp_path / "absent").mkdir()
    checkpoints.save(state(2))
    assert checkpoints.unsaved is None


@pytest.mark.parametrize("loads", [False, True])
def test_the_first_save_after_a_restart_keeps_the_checkpoint_before_it(tmp_path, loads):
    store(tmp_path).save(state(1))
    restarted = store(tmp_path)
    if loads:
        restarted.load()
    restarted.save(state(2))
    assert value_of(read(tmp_path / PREVIOUS).saved) == 1


def test_the_metadata_identify_the_node_and_the_model(tmp_path: Path) -> None:
    store(tmp_path).save(state(7))
    with safe_open(tmp_path / NEWEST, framework="np") as file:
        metadata = file.metadata()
    assert len(metadata.pop("blake2b")) == 32
    assert metadata == {
        "format": "p2pfl-checkpoint-1",
        "privacy": "unknown",
        "swarm": "digits",
        "layout": LAYOUT.digest,
        "node": NODE,
        "incarnation": "3",
        "age": "7",
        "own_steps": "5",
        "cycles": "2",
        "is_last": "1",
        "saved_at": "2023-11-14T22:13:20+00:00",
        "p2pfl": __version__,
        "peers": f'{{"{"b" * 32}": "10.0.0.2:4000"}}',
    }


def test_the_newest_and_the_one_before_are_kept_and_loading_writes_nothing(tmp_path: Path) -> None:
    assert store(tmp_path).load() is None
    assert list(tmp_path.iterdir()) == []
    checkpoints = store(tmp_path)
    for value in (1, 2, 3):
        checkpoints.save(state(value))
    store(tmp_path).save(state(4))
    assert value_of(read(tmp_path / NEWEST).saved) == 4
    assert value_of(read(tmp_path / PREVIOUS).saved) == 3
    assert {file.name for file in tmp_path.iterdir()} == {NEWEST, PREVIOUS}


def test_what_cannot_be_saved_is_refused_before_anything_is_touched(tmp_path: Path) -> None:
    wrong = Checkpoint(np.zeros(9, np.float32), np.zeros(8, np.float32), None, 1, 1, 1)
    with pytest.raises(ConfigError, match=r"vector is \(8,\), expected 9 values"):
        store(tmp_path).save(wrong)
    for name in ("p2pfl:momentum", "__metadata__", "a\0b", "\ud800"):
        with pytest.raises(ConfigError, match="cannot be saved; rename it"):
            store(tmp_path, Layout((Entry(name, (2,)),)))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("layout", "swarm"), [(LAYOUT, "mnist"), (Layout((Entry("w", (9,)),)), "digits")]
)
def test_a_checkpoint_of_another_swarm_or_model_is_refused_and_names_both(
    tmp_path: Path, layout: Layout, swarm: str
) -> None:
    store(tmp_path).save(state(1))
    with pytest.raises(StateError) as caught:
        store(tmp_path, layout, swarm).load()
    parts = ("do not fit this node (other ",) if swarm == "digits" else ("'digits'", f"'{swarm}'")
    for part in (str(tmp_path), *parts, "--state-dir"):
        assert part in str(caught.value)


def test_a_changed_model_is_refused_for_that_change(tmp_path: Path) -> None:
    store(tmp_path).save(replace(state(1), rates=(0.1, 0.1)))
    with pytest.raises(StateError, match=r"\(other model: only they share 'scale'\)"):
        store(tmp_path, Layout(LAYOUT.entries[:2])).load()


# --- damage -------------------------------------------------------------------------------------


def test_a_large_model_has_a_faster_checksum_which_no_export_takes_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store(tmp_path).save(state(1))
    monkeypatch.setattr("p2pfl.storage.checkpoint_file.PART_VALUES", 0)
    assert store(tmp_path).load().age == 1
    store(tmp_path).save(state(2))
    with safe_open(tmp_path / NEWEST, "numpy") as file:
        checksum = file.metadata()["blake3"].encode()
    data = (tmp_path / NEWEST).read_bytes().replace(checksum, b"0" * 32)
    assert blake3(data).hexdigest(16).encode() == checksum
    assert store(tmp_path).load().age == 2
    found = read(tmp_path / NEWEST)
    (copy := tmp_path / "copy").write_bytes(b"".join(found.chunks_as(found.saved, {})))
    assert b"blake3" not in copy.read_bytes()
    assert read(copy).saved.age == 2


@pytest.mark.parametrize("large_from", [0, 1000])
def test_a_flipped_bit_of_any_byte_and_any_other_length_is_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, large_from: int
) -> None:
    monkeypatch.setattr("p2pfl.storage.checkpoint_file.PART_VALUES", large_from)
    store(tmp_path).save(state(1))
    path = tmp_path / NEWEST
    good = path.read_bytes()
    bad = [good[:end] for end in range(0, len(good), 7)] + [good + b"\0", good + b" " * 8]
    flips = [(at, at % 8) for at in range(len(good))]
    # the fifth bit turns small letters into capitals
    flips += [(at, 5) for at in range(8, 80)]
    bad += [good[:at] + bytes([good[at] ^ 1 << bit]) + good[at + 1 :] for at, bit in flips]
    for data in bad:
        path.write_bytes(data)
        with pytest.raises(StateError, match="is damaged"):
            read(path)


OPENING = b'{"__metadata__":{"blake2b":"' + b"0" * 32 + b'"'


def resealed(data: bytes) -> bytes:
    """The same under a right checksum, with a right length of the header."""
    end = data.index(b"}}", data.index(b'data_offsets":')) + 2
    while data[end : end + 1] == b" ":
        end += 1
    at = slice(8 + len(OPENING) - 33, 8 + len(OPENING) - 1)
    data = (end - 8).to_bytes(8, "little") + data[8 : at.start] + b"0" * 32 + data[at.stop :]
    digest = blake2b(data, digest_size=16).hexdigest().encode()
    return data[: at.start] + digest + data[at.stop :]


@settings(max_examples=40)
@given(st.binary(max_size=200), st.booleans(), st.binary(max_size=60))
@example(b"}}", True, b"")
@example(b',"a":7}}', True, b"")
@example(b',"blake2b":7}}', True, b"")
@example(b'},"a":{"dtype":"F64","shape":[1],"data_offsets":[0,8]}}', True, b"12345678")
@example(b'},"a":{"dtype":"F32","shape":[-1],"data_offsets":[0,-4]}}', True, b"")
@example(b'},"a":{"dtype":"F32","shape":[99999999999],"data_offsets":[0,399999999996]}}', True, b"")
@example(b'},"a":{"dtype":"F32","shape":[1e400],"data_offsets":[0,0]}}', True, b"")
@example(b'},"a":null}', True, b"")
@example(b',"x":' + b"[" * 5000, True, b"")
def test_any_malformed_header_is_reported_as_damage(tail: bytes, known: bool, data: bytes) -> None:
    text = (OPENING if known else b"") + tail
    with TemporaryDirectory() as directory:
        path = Path(directory) / NEWEST
        path.write_bytes(len(text).to_bytes(8, "little") + text + data)
        with pytest.raises(StateError, match="is damaged"):
            read(path)


@pytest.mark.parametrize(
    ("original", "instead", "expected"),
    [
        (b'"age":"1"', b'"age":"x"', "its age is 'x', expected a number"),
        (b'"age":"1"', b'"old":"1"', "its header lacks age"),
        (b'"cycles":"', b'"cycles":"-', "its cycles is '-2"),
        (b'"swarm":', b'"ran":', "its header lacks swarm"),
        (b"[0,24]", b"[8,32]", "its header is not as p2pfl writes it"),
        (np.float32(2).tobytes(), np.float32(np.nan).tobytes(), "values that are not finite"),
        (b"checkpoint-1", b"checkpoint-2", "its format is 'p2pfl-checkpoint-2', expected 'p2pfl-c"),
    ],
)
def test_invalid_content_is_damage_even_with_a_valid_checksum(
    tmp_path: Path, original: bytes, instead: bytes, expected: str
) -> None:
    store(tmp_path).save(state(1))
    path = tmp_path / NEWEST
    good = path.read_bytes()
    path.write_bytes(resealed(good))
    assert value_of(read(path).saved) == 1
    header, data = good[: -4 * 27], good[-4 * 27 :]
    text = header[8:].rstrip(b" ").replace(original, instead)
    data = data.replace(original, instead)
    path.write_bytes(resealed(header[:8] + text + b" " * (-len(text) % 8) + data))
    with pytest.raises(StateError, match=expected):
        read(path)


def damage(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[-3] ^= 4
    path.write_bytes(data)


@pytest.fixture
def two(tmp_path: Path) -> Path:
    """A directory with a newest checkpoint of value 2 and a previous one of value 1."""
    checkpoints = store(tmp_path)
    checkpoints.save(state(1))
    checkpoints.save(state(2))
    return tmp_path


def test_where_the_newest_is_damaged_or_missing_the_previous_is_used_and_the_log_says_why(
    two: Path, caplog: pytest.LogCaptureFixture
) -> None:
    damage(two / NEWEST)
    assert value_of(store(two).load()) == 1
    (two / NEWEST).unlink()
    assert value_of(store(two).load()) == 1
    (two / NEWEST).mkdir()
    assert value_of(store(two).load()) == 1
    damaged, missing, _ = caplog.messages
    assert f"{two / NEWEST} is damaged: its checksum" in damaged
    assert "is missing" in missing
    damage(two / PREVIOUS)
    with pytest.raises(StateError) as caught:
        store(two).load()
    for part in (str(two / NEWEST), str(two / PREVIOUS), "checksum", "; delete the checkpoint"):
        assert part in str(caught.value)


@pytest.mark.parametrize("loads", [True, False])
def test_a_damaged_newest_never_pushes_the_good_previous_out(two: Path, loads: bool) -> None:
    damage(two / NEWEST)
    checkpoints = store(two)
    if loads:
        checkpoints.load()
    checkpoints.save(state(3))
    assert value_of(read(two / PREVIOUS).saved) == 1
    checkpoints.save(state(4))
    assert value_of(read(two / PREVIOUS).saved) == 3


# --- disks, threads and memory ------------------------------------------------------------------


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    if sys.platform != "linux":
        pytest.skip("needs the tmpfs of Linux")
    place = tmp_path / "disk"
    place.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", place], capture_output=True, check=False
    )
    if mounted.returncode != 0:
        pytest.skip("mounting a small disk needs root")
    try:
        yield place
    finally:
        subprocess.run(["umount", "-l", place], check=True)


def test_a_full_disk_raises_leaves_the_previous_and_is_forgotten_when_there_is_room_again(
    small_disk: Path,
) -> None:
    layout = Layout((Entry("w", (34_000,)),))
    checkpoints = store(small_disk, layout)
    checkpoints.save(state(1, layout))
    (small_disk / "ballast").write_bytes(b"0" * 300_000)
    for _ in range(2):
        with pytest.raises(OSError, match="No space left"):
            checkpoints.save(state(2, layout))
        assert {file.name for file in small_disk.iterdir()} == {NEWEST, "ballast"}
        assert value_of(store(small_disk, layout).load()) == 1
    (small_disk / "ballast").unlink()
    checkpoints.save(state(3, layout))
    assert value_of(store(small_disk, layout).load()) == 3


@pytest.mark.extended
def test_weights_that_change_while_two_threads_save_give_sound_files(tmp_path: Path) -> None:
    saved, checkpoints, done = state(1, LARGE), store(tmp_path, LARGE), threading.Event()

    def mix() -> None:
        while not done.is_set():
            np.add(saved.weights, 1, out=saved.weights)

    def save() -> None:
        for _ in range(2):
            checkpoints.save(saved)

    mixing, *saving = [threading.Thread(target=each) for each in (mix, save, save)]
    for thread in (mixing, *saving):
        thread.start()
    for thread in saving:
        thread.join()
    done.set()
    mixing.join()
    assert read(tmp_path / NEWEST).saved.age == read(tmp_path / PREVIOUS).saved.age == 1


def test_saving_loading_and_exporting_copy_no_more_than_some_chunks(tmp_path: Path) -> None:
    saved, checkpoints = state(1, LARGE), store(tmp_path, LARGE)

    def peak_mb(work: Callable[[], object]) -> float:
        tracemalloc.start()
        try:
            work()
            return tracemalloc.get_traced_memory()[1] / 1e6
        finally:
            tracemalloc.stop()

    assert peak_mb(lambda: checkpoints.save(saved)) < 4
    assert peak_mb(lambda: newest(tmp_path)) < 3 * LARGE_MB + 4
    assert peak_mb(lambda: newest(tmp_path, training=False)) < LARGE_MB + 4
    assert peak_mb(lambda: export(tmp_path, tmp_path / "m.safetensors")) < LARGE_MB + 4


# --- exporting a model --------------------------------------------------------------------------


NUMPYS_OWN = Layout((Entry("file", (2,)), Entry("args", (2,))))
"""Names that `numpy.savez` takes for its arguments."""
LIKE_SPARSE = Layout((Entry("a:indices", (4,)),))


def arrays_of(path: Path) -> dict[str, np.ndarray]:
    if path.suffix == ".safetensors":
        return dict(load_file(path))
    with np.load(path) as archive:
        return {name: archive[name] for name in archive.files if name != METADATA}


def about_of(path: Path) -> dict[str, str]:
    if path.suffix == ".npz":
        with np.load(path) as archive:
            return dict(json.loads(str(archive[METADATA])))
    with safe_open(path, framework="np") as file:
        metadata = dict(file.metadata())
    assert len(metadata.pop("blake2b")) == 32
    assert metadata.pop("format") == "pt"
    return metadata


@settings(max_examples=30)
@given(laid_out(), st.sampled_from([".safetensors", ".npz"]))
@example((NUMPYS_OWN, Checkpoint(np.ones(4, "f4"), None, None, 1, 1, 1)), ".npz")
@example((LIKE_SPARSE, Checkpoint(np.ones(4, "f4"), None, None, 1, 1, 1)), ".npz")
def test_any_model_is_exported_with_its_names_shapes_and_metadata_and_nothing_else(
    case: tuple[Layout, Checkpoint], ending: str
) -> None:
    layout, saved = case
    with TemporaryDirectory() as place:
        directory, out = Path(place), Path(place) / f"m{ending}"
        store(directory, layout).save(saved)
        found = export(directory, out)
        arrays, about = arrays_of(out), about_of(out)
    assert (found.layout.size, found.saved.age) == (layout.size, saved.age)
    assert arrays.keys() == {entry.name for entry in layout.entries}
    for name, view in layout.views(saved.weights).items():
        assert arrays[name].dtype == np.float32
        assert np.array_equal(arrays[name], view)
    expected = {"swarm": "digits", "layout": layout.digest, "age": str(saved.age)}
    assert expected.items() <= about.items()
    assert not {"peers", "is_last"} & about.keys()


def test_exports_while_a_node_saves_all_the_time_are_whole_and_at_most_one_save_behind(
    tmp_path: Path,
) -> None:
    layout, done, ages = Layout((Entry("w", (100_000,)),)), threading.Event(), []
    checkpoints = store(tmp_path, layout)
    checkpoints.save(state(0, layout))

    def save() -> None:
        for value in itertools.takewhile(lambda _: not done.is_set(), itertools.count(1)):
            checkpoints.save(state(value, layout))

    saving = threading.Thread(target=save)
    saving.start()
    try:
        for _ in range(20):
            found = export(tmp_path, tmp_path / "m.safetensors", overwrite=True)
            (value,) = set(arrays_of(tmp_path / "m.safetensors")["w"].tolist())
            assert found.saved.age == value
            ages.append(value)
    finally:
        done.set()
        saving.join()
    # between the two renames of a save only the previous one can be seen
    assert all(later >= earlier - 1 for earlier, later in itertools.pairwise(ages))


def test_an_export_on_windows_waits_for_a_checkpoint_that_is_being_renamed(tmp_path, monkeypatch):
    layout = Layout((Entry("w", (10,)),))
    store(tmp_path, layout).save(state(7, layout))
    opened, tries = files.open_nonblocking, Counter()

    def denied_at_first(path):
        tries[path] += 1
        if tries[path] % 2:
            raise PermissionError(errno.EACCES, "Permission denied")
        return opened(path)

    monkeypatch.setattr(files, "open_nonblocking", denied_at_first)
    monkeypatch.setattr(system, "sys", SimpleNamespace(platform="win32"))
    monkeypatch.setattr(system, "_IN_USE_PAUSE_S", 0)
    assert export(tmp_path, tmp_path / "m.safetensors").saved.age == 7
    assert tries[tmp_path / NEWEST] >= 2


@pytest.mark.parametrize(
    ("source", "out", "why"),
    [
        (".", "m.pt", r"must end in \.safetensors or \.npz"),
        (".", ".npz", r"must end in \.safetensors or \.npz"),
        ("nowhere", "m.npz", "no state directory .*nowhere, .*; give the directory"),
        ("empty", "m.npz", "holds no checkpoint; wait until"),
        (".", "there.npz", "exists; give another name, or --overwrite"),
        (".", "folder.npz", "exists; give another name$"),
        (".", "away/m.npz", "there is no directory .*away"),
    ],
)
def test_what_cannot_be_exported_is_refused_with_the_fix_and_nothing_is_written(
    two: Path, source: str, out: str, why: str
) -> None:
    (two / "there.npz").write_text("mine")
    for folder in ("folder.npz", "empty"):
        (two / folder).mkdir()
    before = {path.name for path in two.iterdir()}
    with pytest.raises(ConfigError, match=why):
        export(two / source, two / out)
    assert {path.name for path in two.iterdir()} == before
    assert (two / "there.npz").read_text() == "mine"
    export(two, two / "there.npz", overwrite=True)
    assert arrays_of(two / "there.npz")["scale"] == 2


def test_a_nodes_own_checkpoints_are_never_overwritten(two: Path) -> None:
    for name in (NEWEST, PREVIOUS):
        with pytest.raises(ConfigError, match="one of the node's own checkpoints"):
            export(two, two / ".." / two.name / name, overwrite=True)


@pytest.mark.parametrize("name", ["m.safetensors", "m.npz"])
def test_a_failed_export_keeps_the_old_file_and_leaves_no_other(
    tmp_path: Path, small_disk: Path, name: str
) -> None:
    layout = Layout((Entry("w", (300_000,)),))
    store(tmp_path, layout).save(state(1, layout))
    (small_disk / name).write_text("mine")
    with pytest.raises(ConfigError, match=r"cannot export .*: No space left on device"):
        export(tmp_path, small_disk / name, overwrite=True)
    assert (small_disk / name).read_text() == "mine"
    assert [path.name for path in small_disk.iterdir()] == [name]
