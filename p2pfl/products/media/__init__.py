"""From an image file or a text to its embedding under a frozen, pinned backbone.

Importing this package loads neither torch, transformers nor Pillow; they are loaded when something
is not in the cache. It knows nothing of tables.
"""

from p2pfl.products.media.backbones.pin import WIDTH_MAX, Backbone, Kind
from p2pfl.products.media.choice import (
    Places,
    at_commit_of,
    check_pinned,
    download_of,
    known,
    named,
    pinned,
)
from p2pfl.products.media.embedder import Embedded, Embedder
from p2pfl.products.media.images.content import is_image
from p2pfl.products.media.images.folder import (
    ImageFile,
    Scan,
    file_beside,
    folder_stamp,
    has_media,
    holds_image,
    images_below,
    is_image_name,
    scan_folder,
)
from p2pfl.products.media.layout import Hints
from p2pfl.products.media.mistakes import Mistake, mistakes_page
from p2pfl.products.media.ngrams import HASHED
from p2pfl.products.media.sifting import Sifted, near_copies, sift, unused_notices

__all__ = [
    "HASHED",
    "WIDTH_MAX",
    "Backbone",
    "Embedded",
    "Embedder",
    "Hints",
    "ImageFile",
    "Kind",
    "Mistake",
    "Places",
    "Scan",
    "Sifted",
    "at_commit_of",
    "check_pinned",
    "download_of",
    "file_beside",
    "folder_stamp",
    "has_media",
    "holds_image",
    "images_below",
    "is_image",
    "is_image_name",
    "known",
    "mistakes_page",
    "named",
    "near_copies",
    "pinned",
    "scan_folder",
    "sift",
    "unused_notices",
]
