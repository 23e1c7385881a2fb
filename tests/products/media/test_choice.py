"""Which backbone a name or a pin leads to; the hub is a stand-in, and no model is loaded."""

from __future__ import annotations

import hashlib
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from p2pfl.errors import ConfigError
from p2pfl.products.media import HASHED, Backbone, Places, known, named, pinned
from p2pfl.products.media.backbones import catalog
from tests.cli.commands import json_output, refusal
from tests.products.media.tiny import WIDTH, StandIn

FILES = {"config.json": b"{}", "tokenizer.json": b"{}", "model.safetensors": b"weights" * 1000}
COMMIT = "1a" * 20
UNWANTED = {"pytorch_model.bin": b"pickled", "modeling.py": b"code"}
LISTED = replace(
    catalog.ENGLISH_MINILM,
    repository="owner/listed",
    width=WIDTH,
    hashes={name: hashlib.sha256(data).hexdigest() for name, data in FILES.items()},
)


class Hub:
    """What p2pfl uses of huggingface_hub; it notes each request, and what was said before it."""

    def __init__(self, cache, capsys):
        self.constants = SimpleNamespace(HF_HUB_CACHE=cache)
        self.files = {
            "owner/listed": dict(FILES),
            "owner/other": FILES | UNWANTED | {"config.json": b"{ }"},
        }
        self.requests = []
        self.said = ""
        self._capsys = capsys

    def _path(self, repository, name):
        return self.constants.HF_HUB_CACHE / repository / "snapshots" / COMMIT / name

    def try_to_load_from_cache(self, repository, name, revision):
        return str(path) if (path := self._path(repository, name)).exists() else None

    def model_info(self, repository, revision, timeout):
        self.requests.append(repository)
        siblings = [SimpleNamespace(rfilename=name) for name in self.files[repository]]
        return SimpleNamespace(sha=COMMIT, siblings=siblings)

    def hf_hub_url(self, repository, name, revision):
        return repository, name

    def get_hf_file_metadata(self, url):
        return SimpleNamespace(size=len(self.files[url[0]][url[1]]))

    def hf_hub_download(self, repository, name, revision):
        self.said = self.said or self._capsys.readouterr().err or "nothing"
        self.requests.append(name)
        path = self._path(repository, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(self.files[repository][name])
        return str(path)


@pytest.fixture
def hub(tmp_path, monkeypatch, capsys):
    def load(files, name, places):
        files.check()
        return SimpleNamespace(width=WIDTH, texts=StandIn().texts)

    hub = Hub(tmp_path / "hub", capsys)
    monkeypatch.setitem(sys.modules, "huggingface_hub", hub)
    monkeypatch.setattr(catalog, "KNOWN", [*catalog.KNOWN, LISTED])
    monkeypatch.setattr("p2pfl.products.media.choice._network", load)
    monkeypatch.setattr("p2pfl.products.media.extra.find_spec", lambda module: module)
    return hub


def test_the_pins_of_the_catalog_never_change():
    assert [entry.backbone.digest for entry in catalog.KNOWN] == [
        "bc7a4343ea8d5eb83fb1d9a95bac8687",
        "f4071037c10bae35d10d756db512f950",
        "39164fdd768a9c1d1aad22413a2df412",
    ]
    assert known("image") == known("image", "DINOv2-small") == catalog.DINOV2.backbone
    assert known("text", "dinov2-small") is None


@pytest.mark.parametrize(
    "change",
    [
        {"kind": "sound"},
        {"name": "\x1b[2J"},
        {"name": "x" * 101},
        {"digest": "../x"},
        {"width": 10**9},
    ],
)
def test_a_pin_out_of_bounds_is_refused(change):
    with pytest.raises(ConfigError):
        replace(HASHED, **change)


def test_the_light_installation_hashes_text_and_names_the_extra_for_the_rest(monkeypatch):
    monkeypatch.setattr("p2pfl.products.media.extra.find_spec", lambda module: None)
    assert named("text").backbone == pinned(HASHED).backbone == HASHED
    for call in (
        lambda: named("image"),
        lambda: pinned(known("text")),
        lambda: named("text", "a/b"),
    ):
        with pytest.raises(ConfigError, match=r"run: pip install 'p2pfl-node\[media\]'"):
            call()


def test_a_download_says_its_size_first_and_takes_neither_code_nor_pickles(hub):
    named("text", "owner/other")
    assert hub.said.startswith("downloading owner/other (7 kB) to ")
    assert hub.requests == ["owner/other", *FILES]
    named("text", "owner/other")
    assert len(hub.requests) == 4


def test_a_model_with_pickled_weights_only_is_refused_before_its_download(hub):
    del hub.files["owner/other"]["model.safetensors"]
    with pytest.raises(ConfigError, match="pickled weights are not loaded"):
        named("text", "owner/other")
    assert hub.requests == ["owner/other"]


def test_a_pin_never_causes_a_download_or_a_read_by_its_name(hub, tmp_path):
    backbone = named("text", "owner/other").backbone
    hub.requests.clear()
    for name in ("owner/other", "owner/listed", str(tmp_path / "hub/owner/other/commit")[-100:]):
        with pytest.raises(ConfigError, match="give its name or its folder with --text-model"):
            pinned(replace(backbone, name=name))
    assert hub.requests == []
    assert pinned(backbone, "owner/other").backbone == backbone


def test_a_pin_of_the_catalog_is_fetched_from_the_catalogs_address_when_it_is_needed(hub):
    embedder = pinned(replace(LISTED.backbone, name="owner/other"))
    assert hub.requests == []
    embedder.texts(["a"])
    assert hub.said.startswith("downloading owner/listed (91.3 MB)")


def test_a_named_model_is_pinned_by_its_commit_which_a_later_download_asks_for(hub, monkeypatch):
    backbone = named("text", "owner/other").backbone
    assert backbone.name == f"owner/other@{COMMIT}"
    asked = []
    monkeypatch.setattr(
        hub, "try_to_load_from_cache", lambda repository, name, revision: asked.append(revision)
    )
    pinned(backbone, "owner/other")
    pinned(replace(backbone, name=f"stranger/model@{COMMIT}"), "owner/other")
    assert asked == [COMMIT, "main"]


def test_a_download_with_another_hash_is_refused(hub):
    hub.files["owner/listed"]["model.safetensors"] = b"other weights"
    with pytest.raises(ConfigError, match=r"model\.safetensors is damaged or was changed"):
        named("text", "listed").load()


@pytest.mark.parametrize("name", ["hashed", "owner/other"])
def test_another_backbone_than_the_pinned_one_is_refused(hub, name):
    with pytest.raises(ConfigError, match="the text model must be owner/listed"):
        pinned(LISTED.backbone, name)


def test_a_pin_with_a_false_width_is_refused(hub):
    with pytest.raises(ConfigError, match="must be"):
        pinned(Backbone("text", "listed", LISTED.backbone.digest, WIDTH + 1))


def test_without_internet_the_error_names_the_way(hub):
    hub.files.clear()
    with pytest.raises(ConfigError, match="p2pfl backbones --text-model owner/listed --out DIR"):
        named("text", "listed").load()
    assert hub.requests == []


def test_a_proxy_that_forbids_the_hub_is_not_taken_for_a_wrong_name(hub):
    def forbid(*arguments, **options):
        error = OSError()
        error.response = SimpleNamespace(status_code=403)
        raise error

    hub.get_hf_file_metadata = forbid
    with pytest.raises(ConfigError, match=r"\(HTTP 403\); without internet"):
        named("text", "listed").load()
    with pytest.raises(ConfigError, match="check the name"):
        named("text", "owner/other")


@pytest.mark.parametrize("name", ["owner/listed", "owner/other"])
def test_a_site_with_the_folder_of_backbones_needs_no_hub(hub, tmp_path, monkeypatch, name):
    online = named("text", name)
    online.load()
    backbone = online.backbone
    (copy,) = json_output("backbones", "--text-model", name, "--out", tmp_path / "b")["backbones"]
    monkeypatch.setitem(sys.modules, "huggingface_hub", None)
    places = Places(backbones=tmp_path / "b")
    for embedder in (
        named("text", name, places),
        pinned(backbone, None, places),
        named("text", copy["folder"]),
    ):
        assert embedder.backbone == backbone
        assert str(tmp_path) not in embedder.backbone.name
        assert embedder.texts(["a"]).present.all()
    with pytest.raises(ConfigError, match="has no intact copy of facebook/dinov2-small"):
        named("image", None, places).load()


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        (("--image-model", "./nowhere"), "is neither a folder nor a name"),
        (("--image-model", "all-MiniLM-L6-v2"), "is no image model"),
        (("--text-model", "hashed"), "have no files"),
    ],
)
def test_a_wrong_name_is_one_sentence(hub, tmp_path, options, sentence):
    assert sentence in refusal("backbones", "--out", tmp_path / "b", *options)
    assert not (tmp_path / "b").exists()
