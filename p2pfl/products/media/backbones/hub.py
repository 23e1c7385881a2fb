"""Downloads backbones from the Hugging Face Hub into its usual cache, after saying their size.

The hub is not asked about what is in that cache. A name comes from the catalog or from the user,
never from a spec.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pfl.errors import ConfigError, P2pflError
from p2pfl.products.media.backbones.catalog import Known, known_by_name
from p2pfl.products.media.backbones.files import CONFIG, ModelFiles, needed_files
from p2pfl.products.media.backbones.pin import Kind
from p2pfl.products.media.extra import INSTALL
from p2pfl.products.media.progress import announce
from p2pfl.support.units import size_text

_NAME = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*(@\w[\w.-]*)?", re.ASCII)
_TIMEOUT_S = 20


def is_hub_name(name: str) -> bool:
    """Whether it has the form `owner/model` or `owner/model@revision`."""
    return bool(_NAME.fullmatch(name))


def fetch_known(known: Known) -> ModelFiles:
    """The files of a backbone of the catalog, with the hashes that they must have.

    Raises:
        ConfigError: they cannot be downloaded.
    """
    names = list(known.hashes)
    with _hub_errors(known.kind, known.repository):
        import huggingface_hub as hub

        folder = _cached_folder(known.repository, known.commit)
        if folder is None or not all((folder / name).is_file() for name in names):
            # one request without retries, so that a site without internet learns that at once
            hub.get_hf_file_metadata(
                hub.hf_hub_url(known.repository, CONFIG, revision=known.commit)
            )
            folder = _download(known.repository, known.commit, names, known.size_bytes)
    return ModelFiles(known.kind, folder, known.hashes, known.commit)


def fetch_named(kind: Kind, name: str) -> ModelFiles:
    """The files of the backbone that the user named.

    Raises:
        ConfigError: they cannot be downloaded, or are no such model.
    """
    repository, _, revision = name.partition("@")
    revision = revision or "main"
    with _hub_errors(kind, name):
        import huggingface_hub as hub

        if folder := _cached_folder(repository, revision):
            with suppress(ConfigError):  # a download that was interrupted
                return ModelFiles.in_folder(kind, folder)
        listing = hub.model_info(repository, revision=revision, timeout=_TIMEOUT_S)
        names = needed_files(kind, [file.rfilename for file in listing.siblings or ()], name)
        urls = [hub.hf_hub_url(repository, file, revision=listing.sha) for file in names]
        size_bytes = sum(hub.get_hf_file_metadata(url).size or 0 for url in urls)
        return ModelFiles.in_folder(kind, _download(repository, revision, names, size_bytes))


def is_cached(kind: Kind, name: str) -> bool:
    """Whether a backbone of the catalog or of the hub needs no download; the hub is not asked."""
    known = known_by_name(name)
    repository, _, revision = name.partition("@")
    with suppress(ConfigError), _hub_errors(kind, name):
        if known is not None:
            folder = _cached_folder(known.repository, known.commit)
            return folder is not None and all((folder / file).is_file() for file in known.hashes)
        if folder := _cached_folder(repository, revision or "main"):
            ModelFiles.in_folder(kind, folder)  # raises after a download that was interrupted
            return True
    return False


def _cached_folder(repository: str, revision: str) -> Path | None:
    from huggingface_hub import try_to_load_from_cache

    config = try_to_load_from_cache(repository, CONFIG, revision=revision)
    return Path(config).parent if isinstance(config, str) else None


def _download(repository: str, revision: str, names: Sequence[str], size_bytes: int) -> Path:
    from huggingface_hub import constants, hf_hub_download

    announce(f"downloading {repository} ({size_text(size_bytes)}) to {constants.HF_HUB_CACHE}")
    folder = Path(hf_hub_download(repository, names[0], revision=revision)).parent
    for name in names[1:]:
        hf_hub_download(repository, name, revision=folder.name)  # the commit of the first
    return folder


@contextmanager
def _hub_errors(kind: Kind, name: str) -> Iterator[None]:
    try:
        yield
    except P2pflError:
        raise
    except ImportError as error:
        if "socks" in str(error).lower():
            raise ConfigError(
                f"downloading {name} through a SOCKS proxy needs socksio; run: pip install socksio"
            ) from None
        raise ConfigError(f"downloading {name} needs huggingface_hub; run: {INSTALL}") from None
    except Exception as error:  # each release of the client has another HTTP library's errors
        status = getattr(getattr(error, "response", None), "status_code", None)
        if status in (401, 403, 404) and not known_by_name(name):
            raise ConfigError(
                f"{name} is no folder, and the Hugging Face Hub does not give a model of that name "
                f"(HTTP {status}); check the name, or run `hf auth login` if it is gated"
            ) from None
        reason = (
            getattr(error, "strerror", None)
            or (status and f"HTTP {status}")
            or type(error).__name__
        )
        raise ConfigError(
            f"cannot download {name} ({reason}); without internet, run `p2pfl backbones "
            f"--{kind}-model {name} --out DIR` elsewhere, copy DIR here, and give --backbones DIR"
        ) from None
