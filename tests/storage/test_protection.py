"""A state directory remembers its key, certificate and epsilon."""

import json
import math
import re
import shutil

import numpy as np
import pytest
from click.testing import CliRunner

import p2pfl
from p2pfl.build import config_from_options, prepare, run_node
from p2pfl.build.start_banner import banner
from p2pfl.cli import cli
from p2pfl.errors import ProtectionError, StateError
from p2pfl.lan.credentials.invitation import INVITATION_FILE, Access, Invitation
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.storage import checkpoint_file, privacy_mark
from p2pfl.storage.protection import PROTECTION, Protection, protect

KEY, OTHER_KEY = SwarmKey(b"k" * 16).text, SwarmKey(b"o" * 16).text
TASK = """import numpy as np
from p2pfl.learning.numpy_learner import MLP
classes = ["no", "yes"]
train_data = test_data = lambda: (np.linspace(0, 1, 200).reshape(-1, 2), np.arange(100) % 2)
model = lambda: MLP(2, 2)
"""


class Folder:
    def __init__(self, root):
        self.path, self.budgets, self.task = root / "node", root / "budgets", root / "t.py"
        self.task.write_text(TASK)
        self.local = {"bind": "127.0.0.1", "mdns": False, "state_dir": self.path, "cycles": 1}

    async def run(self, key=None, epsilon=None, privacy=None, **options):
        """Train for a cycle; return the banner."""
        if epsilon:
            plan = {"members": 1, "hours": 0, "directory": str(self.budgets), **(privacy or {})}
            options |= {"epsilon": epsilon, "privacy": plan}
        config = config_from_options({"task": self.task, **self.local, **options}, where="test")
        ready = prepare(config, key, allow_code=True)
        async with run_node(ready) as node:
            text = banner(node, ready)
            await node.stopped()
        return text

    def mark(self):
        return privacy_mark.read(self.path / checkpoint_file.NEWEST)

    def spent(self):
        """The mark that goes with the budget's own report."""
        report = json.loads((self.budgets / "t.py.json").read_text())
        return f"epsilon {math.ceil(100 * report['epsilon_spent']) / 100:g}, delta 1e-05"

    def evidence(self):
        return (self.budgets / "t.py.txt").read_text()

    def as_left_by_0_2(self):
        (self.path / PROTECTION).unlink()
        shutil.rmtree(self.path / "models", ignore_errors=True)
        for path in self.path.glob("checkpoint*.safetensors"):
            found = checkpoint_file.read(path)
            about = {k: text for k, text in found.about.items() if k not in ("privacy", "blake2b")}
            with path.open("wb") as file:
                checkpoint_file.write(file, found.layout.views(found.saved.weights), about)


@pytest.fixture
def folder(tmp_path):
    return Folder(tmp_path)


@pytest.mark.extended
@pytest.mark.parametrize("is_old", [False, True])
async def test_a_key_is_dropped_or_replaced_only_on_request(folder, is_old):
    await folder.run(KEY)
    if is_old:
        folder.as_left_by_0_2()
    with pytest.raises(ProtectionError, match=r"open its model to anybody.*leave out --open"):
        await folder.run(open=True)
    with pytest.raises(ProtectionError, match="share its model under the key"):
        await folder.run(OTHER_KEY)
    assert SwarmKey.parse(KEY).tag in await folder.run()  # it keeps the key unasked
    assert KEY not in (folder.path / PROTECTION).read_text()
    assert "OPEN" in await folder.run(open=True, change_protection=True)


async def test_a_forgotten_fault_model_is_named(folder):
    await folder.run(KEY, fault_model="byzantine")
    with pytest.raises(ProtectionError, match="add --fault-model byzantine"):
        await folder.run(KEY)
    await folder.run(KEY, change_protection=True)
    await folder.run(KEY)


def test_a_forgotten_certificate_is_named(tmp_path):
    config = config_from_options({"task": "t"}, where="test")
    protect(tmp_path, config, Access(None, tmp_path / "node.crt", "ab" * 8), None)
    with pytest.raises(ProtectionError, match=r"add --cert \S+node.crt"):
        protect(tmp_path, config, Access(), None)


@pytest.mark.parametrize("is_old", [False, True])
async def test_weights_without_noise_never_come_under_the_guarantee(folder, is_old):
    await folder.run()
    assert folder.mark() == "none"
    if is_old:
        folder.as_left_by_0_2()
    with pytest.raises(ProtectionError, match="trained without noise"):
        await folder.run(epsilon=3)
    text = await folder.run(epsilon=3, change_protection=True)
    assert "continuing" not in text
    assert "not covered" in text and "sent under another protection" in text
    assert folder.mark() == folder.spent()
    assert checkpoint_file.newest(folder.path / "without-noise-1").saved.age > 0
    assert re.search(r"Changed on request to the key of \w{16} and epsilon 3", folder.evidence())


async def test_an_export_has_its_weights_mark_and_a_fine_tuned_one_none(folder, tmp_path):
    await folder.run(epsilon=3)
    out = tmp_path / "a.safetensors"
    command = ["export", str(folder.path), str(out), "--overwrite", "--allow-code"]
    for options, mark in (([], folder.spent()), (["--mine", "--steps", "1"], "none")):
        assert CliRunner().invoke(cli, command + options).exit_code == 0
        assert privacy_mark.read(out) == mark


async def test_a_copied_checkpoint_brings_its_mark(folder, tmp_path):
    await folder.run(state_dir=tmp_path / "plain")
    await folder.run(epsilon=3)
    shutil.copy(tmp_path / "plain" / checkpoint_file.NEWEST, folder.path)
    with pytest.raises(ProtectionError, match="trained without noise"):
        await folder.run(epsilon=3)


@pytest.mark.parametrize("is_old", [False, True])
async def test_epsilon_is_dropped_or_raised_only_on_request_and_the_report_says_so(folder, is_old):
    await folder.run(epsilon=3)
    if is_old:
        folder.as_left_by_0_2()
    with pytest.raises(ProtectionError, match=r"train without noise.* add --epsilon 3 --set"):
        await folder.run()
    with pytest.raises(ProtectionError, match="would allow epsilon 8"):
        await folder.run(epsilon=8)
    assert "Changed" not in folder.evidence()
    await folder.run(change_protection=True)
    assert re.search(r"Changed on request to the key of \w{16} and no epsilon", folder.evidence())
    assert folder.mark() == "none"


async def test_a_lost_or_forgotten_budget_does_not_begin_anew(folder, tmp_path):
    await folder.run(epsilon=3)
    with pytest.raises(ProtectionError, match=r"privacy\.directory="):
        await folder.run(epsilon=3, privacy={"directory": str(tmp_path / "other")})
    shutil.rmtree(folder.budgets)
    with pytest.raises(ProtectionError, match="put back the budget's files"):
        await folder.run(epsilon=3)
    assert "is unknown" in await folder.run(epsilon=3, change_protection=True)


async def test_a_private_folder_of_0_2_continues_and_says_that_its_history_is_unknown(folder):
    text = await folder.run(epsilon=3)
    assert "all that this node sends" in text
    assert "leaves without noise: classes (no, yes)" in text
    folder.as_left_by_0_2()
    for _ in range(2):
        text = await folder.run(epsilon=3)
        assert "continuing at age" in text
        assert "is unknown" in text
        assert "all that this node sends" not in text
    assert folder.mark() == "unknown"


async def test_the_journal_gives_away_a_folder_that_0_2_resumed_with_epsilon(folder, tmp_path):
    await folder.run()
    await folder.run(epsilon=3, state_dir=tmp_path / "private")
    folder.as_left_by_0_2()
    shutil.copy(tmp_path / "private" / "task.json", folder.path)
    with pytest.raises(ProtectionError, match="trained without noise"):
        await folder.run(epsilon=3)


def test_a_joined_loop_with_a_key_is_refused_an_open_swarm(folder):
    options = folder.local | {"quiet": True}
    p2pfl.join("s", np.ones(2), key=KEY, **options).close(sync=False)
    with pytest.raises(ProtectionError, match="change_protection=True"):
        p2pfl.join("s", np.ones(2), open=True, **options)
    p2pfl.join("s", np.ones(2), open=True, change_protection=True, **options).close(sync=False)


def start_after_renaming(folder, key, name, given=None, kind="open", **stored):
    """Give a key of the stored protection another name, and start with the `given` access."""
    fields = Protection(access=kind, **stored).model_dump(mode="json")
    fields[name] = fields.pop(key)
    (folder / PROTECTION).write_text(json.dumps(fields))
    config = config_from_options({"task": "t"}, where="test")
    return protect(folder, config, given or Access(), None)


PRIVATE = {"privacy": {"epsilon": 1.0}, "ledger": "0123"}
ROSTER = {"format": 2, "roster": {"sites": {}, "colluding": 1, "file": "r"}}


@pytest.mark.parametrize("key", sorted(Protection.model_fields.keys() - {"format", "access"}))
def test_a_garbled_key_that_protected_nothing_stops_no_start(tmp_path, key):
    assert start_after_renaming(tmp_path, key, "unknown").mark == privacy_mark.NONE


@pytest.mark.parametrize(
    ("key", "name", "stored", "message"),
    [
        ("privacy", "privacz", PRIVATE, "add --epsilon 1"),
        ("roster", "rostes", ROSTER, "add --roster r"),
        ("tag", "tah", {"kind": "key", "tag": "0123"}, "is damaged"),
        ("is_robust", "unknown", {"is_robust": True}, "add --fault-model byzantine"),
        ("privacy", "unknown", PRIVATE, "is damaged"),
        ("ledger", "unknown", PRIVATE, "is damaged"),
        ("roster", "unknown", ROSTER, "is damaged"),
    ],
)
def test_a_garbled_key_drops_no_protection(tmp_path, key, name, stored, message):
    with pytest.raises((ProtectionError, StateError), match=message):
        start_after_renaming(tmp_path, key, name, **stored)


def test_a_garbled_tag_is_taken_from_the_invitation(tmp_path):
    key = SwarmKey.parse(KEY)
    (tmp_path / INVITATION_FILE).write_text(Invitation("s", "0" * 16, 1, key).text)
    stored = {"tag": key.tag, "kind": "key"}
    with pytest.raises(ProtectionError, match="would open its model"):
        start_after_renaming(tmp_path, "tag", "tah", **stored)
    assert start_after_renaming(tmp_path, "tag", "tah", given=Access.of(key=KEY), **stored)


@pytest.mark.parametrize(
    ("content", "message"), [("{", "is damaged"), ('{"format": 3}', "upgrade p2pfl")]
)
def test_a_protection_that_cannot_be_read_stops_the_start(tmp_path, content, message):
    (tmp_path / PROTECTION).write_text(content)
    with pytest.raises(StateError, match=message):
        protect(tmp_path, config_from_options({"task": "t"}, where="test"), Access(), None)
