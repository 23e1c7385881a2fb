"""Finds the backbone that the user named, or that a spec pins.

A spec may come from a peer, so its name for a backbone is never used as an address or a path. It
can only choose, by digest, from the catalog and from what the user has named or brought, and
within a repository that the user has named, the commit.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.errors import ConfigError
from p2pfl.products.media.backbones import hub
from p2pfl.products.media.backbones.catalog import DEFAULTS, Known, known_by_digest, known_by_name
from p2pfl.products.media.backbones.files import ModelFiles, is_commit
from p2pfl.products.media.backbones.pin import NAME_MAX, Backbone, Kind
from p2pfl.products.media.cache import Cache
from p2pfl.products.media.embedder import Embedder
from p2pfl.products.media.extra import missing_packages, require_extra
from p2pfl.products.media.ngrams import HASHED
from p2pfl.products.media.progress import announce
from p2pfl.support.text import printable

if TYPE_CHECKING:
    from p2pfl.products.media.backbones.network import Network


@dataclass(frozen=True, kw_only=True)
class Places:
    """Where embeddings, backbones and progress go.

    Attributes:
        cache: a folder for embeddings; None keeps none.
        backbones: a folder that `p2pfl backbones` wrote; with it, nothing is downloaded.
        quiet: show no progress.
    """

    cache: Path | None = None
    backbones: Path | None = None
    quiet: bool = False


_NOWHERE = Places()


def known(kind: Kind, name: str | None = None) -> Backbone | None:
    """The pin of a backbone of the catalog, or of `hashed`; None names the catalog's default."""
    if kind == "text" and name == HASHED.name:
        return HASHED
    entry = DEFAULTS[kind] if name is None else known_by_name(name)
    return entry.backbone if entry and entry.kind == kind else None


def named(kind: Kind, name: str | None = None, places: Places = _NOWHERE) -> Embedder:
    """The backbone that the user chose.

    Args:
        kind: what it is to embed.
        name: a folder, a name on the Hugging Face Hub, or `hashed`. None is the default, which for
            text without the extra `media` is `hashed`.
        places: see there.

    Raises:
        ConfigError: there is no such backbone, or the extra is missing.
    """
    if kind == "text" and (name == HASHED.name or (name is None and missing_packages(kind))):
        return Embedder(HASHED, quiet=places.quiet)
    require_extra(kind, "embedding images" if kind == "image" else f"the text model {name}")
    source = _locate(kind, name, places.backbones)
    if isinstance(source, Known):
        return _from_catalog(source, places)
    return _from_files(source, _with_commit(name or "", source.commit), places)


def pinned(backbone: Backbone, name: str | None = None, places: Places = _NOWHERE) -> Embedder:
    """The backbone that a spec or a model pins.

    Args:
        backbone: the pin, which may come from a peer.
        name: what the user chose, if anything; it must be that backbone.
        places: see there.

    Raises:
        ConfigError: it is not to be had here, `name` is another one, or the extra is missing.
    """
    kind = backbone.kind
    if name is not None:
        found = named(kind, at_commit_of(name, backbone.name), places)
    elif backbone == HASHED:
        found = named(kind, HASHED.name, places)
    else:
        require_extra(kind, f"the {kind} model {backbone.name}")
        found = _by_digest(backbone, places)
    if found.former is not None and found.former.backbone == backbone:
        return found.former
    if found.backbone != backbone:
        raise ConfigError(
            f"the {kind} model must be {backbone}, and {found.backbone} is another; "
            f"give --{kind}-model with the same files as at the other sites"
        )
    return found


def check_pinned(backbone: Backbone, name: str | None, brought: Path | None) -> None:
    """Raise as `pinned` and `Embedder.load` would, as far as that needs no download."""
    if brought is not None:
        pinned(backbone, name, Places(backbones=brought)).load()
    elif not name or known(backbone.kind, name) or os.path.isdir(name) or not hub.is_hub_name(name):
        pinned(backbone, name)


def download_of(backbone: Backbone, name: str | None, brought: Path | None) -> str | None:
    """The name of what `pinned` would have to download; None if it is on this computer."""
    entry = known_by_digest(backbone.digest)
    source = at_commit_of(name, backbone.name) if name else entry.repository if entry else ""
    if brought or backbone == HASHED or os.path.isdir(source) or not hub.is_hub_name(source):
        return None
    return None if hub.is_cached(backbone.kind, source) else source


def at_commit_of(name: str, pinned_name: str) -> str:
    """The user's `owner/model` at the commit of a pin of that repository; else the name itself."""
    repository, _, commit = pinned_name.partition("@")
    is_same = name.casefold() == repository.casefold() and not os.path.isdir(name)
    return f"{name}@{commit}" if is_same and is_commit(commit) and not known_by_name(name) else name


def copy_backbone(kind: Kind, name: str | None, out: Path) -> ModelFiles:
    """Copy a backbone, named as for `named`, to where `Places(backbones=out)` finds it.

    Raises:
        ConfigError: there is no such backbone, or it cannot be downloaded or written.
    """
    source = _locate(kind, name, None)
    if isinstance(source, Known):
        return hub.fetch_known(source).copy_to(out / _folder_name(source.repository))
    return source.copy_to(out / _folder_name(name or ""))


def _locate(kind: Kind, name: str | None, brought: Path | None) -> Known | ModelFiles:
    """What a user's name stands for; a model of the hub outside the catalog is downloaded.

    Raises:
        ConfigError: there is no such backbone.
    """
    if name is None:
        return DEFAULTS[kind]
    if name == HASHED.name:
        raise ConfigError(f"hashed n-grams have no files and embed only text; omit --{kind}-model")
    if name and os.path.isdir(folder := Path(os.path.expanduser(name))):  # noqa: PTH111
        return ModelFiles.in_folder(kind, folder)
    if entry := known_by_name(name):
        if entry.kind != kind:
            raise ConfigError(f"{entry.repository} is no {kind} model; give --{entry.kind}-model")
        return entry
    if not hub.is_hub_name(name):
        raise ConfigError(
            f"--{kind}-model '{name}' is neither a folder nor a name like owner/model"
        )
    if brought is None:
        return hub.fetch_named(kind, name)
    repository, _, revision = name.partition("@")
    if os.path.isdir(folder := brought / _folder_name(name)):
        return ModelFiles.in_folder(kind, folder)
    if is_commit(revision) and os.path.isdir(folder := brought / _folder_name(repository)):
        files = ModelFiles.in_folder(kind, folder)
        if files.commit in (revision, ""):  # a copy by release 0.4 does not say
            return files
    raise _not_brought(kind, name, brought)


def _folder_name(name: str) -> str:
    """The folder of a backbone within that of `p2pfl backbones`."""
    return _public_name(name).replace("/", "--")


def _with_commit(name: str, commit: str) -> str:
    """The name in a pin; a model of the hub has its commit in it, since its owner may move on."""
    is_from_hub = commit and not os.path.isdir(os.path.expanduser(name))  # noqa: PTH111
    whole = f"{name.partition('@')[0]}@{commit}"
    return whole if is_from_hub and len(whole) <= NAME_MAX else _public_name(name)


def _public_name(name: str) -> str:
    """The name that peers see: of a folder only the last part."""
    folder = os.path.expanduser(name)  # noqa: PTH111 (pathlib's raises for an unknown user)
    if os.path.isdir(folder):
        name = Path(os.path.abspath(folder)).name  # noqa: PTH100 (resolve would follow links)
    return printable(name)[:NAME_MAX] or "model"


def _by_digest(backbone: Backbone, places: Places) -> Embedder:
    if entry := known_by_digest(backbone.digest):
        return _from_catalog(entry, places)
    for files in _brought(backbone.kind, places.backbones):
        if backbone.digest in (files.digest, replace(files, is_as_0_4=True).digest):
            return _from_files(files, backbone.name, places)
    raise ConfigError(
        f"the {backbone.kind} model {backbone} is none that p2pfl fetches by itself; if you trust "
        f"it, give its name or its folder with --{backbone.kind}-model"
    )


def _brought(kind: Kind, brought: Path | None) -> Iterator[ModelFiles]:
    if brought is None:
        return
    try:
        folders = [brought, *sorted(brought.iterdir())]
    except OSError as error:
        raise ConfigError(f"cannot read --backbones {brought}: {error.strerror}") from None
    for folder in folders:
        with suppress(ConfigError):  # something else, or a model of the other kind
            yield ModelFiles.in_folder(kind, folder)


def _not_brought(kind: Kind, name: str, brought: Path) -> ConfigError:
    return ConfigError(
        f"--backbones {brought} has no intact copy of {name}; where there is internet, run "
        f"`p2pfl backbones --{kind}-model {name} --out DIR`, and copy DIR here"
    )


def _from_catalog(entry: Known, places: Places) -> Embedder:
    def load() -> Network:
        if places.backbones is None:
            return _network(hub.fetch_known(entry), entry.repository, places)
        for files in _brought(entry.kind, places.backbones):
            if files.hashes == entry.hashes:
                return _network(files, entry.repository, places)
        raise _not_brought(entry.kind, entry.repository, places.backbones)

    return Embedder(entry.backbone, load, side=entry.side, cache=places.cache, quiet=places.quiet)


def _from_files(files: ModelFiles, name: str, places: Places) -> Embedder:
    found = _embedder(files, name, places)
    if files.needs_processor:
        former = replace(files, is_as_0_4=True)
        found.former = Embedder(
            replace(found.backbone, digest=former.digest),
            partial(_network, former, name, places),
            side=files.pixels().side,
            cache=places.cache,
            quiet=places.quiet,
        )
    return found


def _embedder(files: ModelFiles, name: str, places: Places) -> Embedder:
    side = files.pixels().side if files.kind == "image" else 0
    cache = places.cache
    if entry := known_by_digest(files.digest):
        backbone = entry.backbone
    else:
        with Cache(cache) as opened:
            width = opened.width(files.digest)
        if width is None:  # only running it tells
            network = _network(files, name, places)
            backbone = Backbone(files.kind, name, files.digest, network.width)
            return Embedder(backbone, lambda: network, side=side, cache=cache, quiet=places.quiet)
        backbone = Backbone(files.kind, name, files.digest, width)
    load = partial(_network, files, name, places)
    return Embedder(backbone, load, side=side, cache=cache, quiet=places.quiet)


def _network(files: ModelFiles, name: str, places: Places) -> Network:
    if not places.quiet:
        announce(f"loading {name}")
    from p2pfl.products.media.backbones.network import Network

    return Network(files, name)
