"""Recognises columns that name a row or describe it in prose, from which nothing can be learnt."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection

import numpy as np
from numpy.typing import NDArray

type WordCounter = Callable[[str], int]

IDENTIFIER = "an identifier"
FREE_TEXT = "free text"
FILE_NAMES = "file names"

_IDS = {"id", "ids", "uid", "uuid", "guid", "mrn", "ssn", "iban", "identifier", "phone", "pid"}
_JOINED_ID = re.compile(r"(patient|customer|client|user|case|record|row|order|subject|sample)id")
_COUNTERS = {"no", "nr", "num", "number", "nummer", "index", "idx", "key", "row", "code", "#"}
_PERSON = "patient|subject|participant|respondent|proband|person|individual"
_MEMBER = "pat|pt|subj|usubj|customer|client|user|student|employee|member|household|animal"
_NUMBERED = "id|uid|uuid|identifier|no|nr|nbr|num|number|nummer|code|key|name|#"
_SUBJECT = re.compile(
    rf"({_PERSON})|({_PERSON}|{_MEMBER}|patienten)({_NUMBERED})|id({_PERSON}|{_MEMBER}|code)|mrn|ssn"
)
_PERSONAL = {"name", "surname", "firstname", "lastname", "email", "mail", "address", "url"}
_OWNER = f"{_PERSON}|{_MEMBER}|patienten|full|first|last|given|family|home|street|postal|contact"
_NAME_OR_ADDRESS = re.compile(
    rf"({_OWNER})*(name|surname|address|addr|street|e?mail(address)?)|nextofkin(name)?"
    r"|vorname|nachname|anschrift|adresse|strasse|nom|nombre|apellidos?|direcci[oó]n"
)
_OWN_NUMBER = re.compile(
    rf"({_OWNER})*((tele)?phone|mobile)(no|number)?|id|uid|uuid|guid|pid|iban|(case|record)id"
)
_PROSE = {"comment", "comments", "note", "notes", "remark", "remarks", "description", "text"}
_MESSAGES = {"subject", "mail", "email", "patient", "person"}
"""Such a column names persons, or else holds what they have written."""
_FILE_ENDING = re.compile(
    r"[^\s./*]\.(jpe?g|jpe|jfif|png|tiff?|bmp|gif|webp|avif|hei[cf]|p[pgb]m|jp2|j2k|dcm|dicom|ima"
    r"|nii|nrrd|mh[ad]|svs|ndpi|czi|edf|np[yz]|h5|mat|pdf|docx?|xlsx?|pptx?|rtf|txt|csv|xml|json"
    r"|mrxs|scn|vsi|lif|nd2|odt|tsv|ogg|m4a|mkv|webm"
    r"|eml|msg|wav|mp[34]|flac|mov|avi|zip|gz)(\?\S*|['\"\]]*)$|^([a-z]:|\\)\\"
    r"|^([a-z]:|~|/(home|users|mnt|volumes|srv|data)|(file|s3|gs|smb):/)/",
    re.IGNORECASE,
)
_FILE_COLUMN = re.compile(
    r"(image|img|photo|picture|file|scan|slide|dicom)(file)?(name|path|id)?|path|fname"
    r"|.*(?<!pro)(file|folder)(name|path)|.*(image|img|dicom)(path|dir|folder)"
)
_FILES_MIN = 10
"""With fewer values, a column called `scan` or `image` tells their sort."""
_QUANTITIES = {"year", "age", "day", "days", "week", "month", "time", "hour"}
_UNSPACED_WORD = re.compile(r"[\u3040-\u9fff]{2}|[\u0e00-\u109f\u1780-\u17ff]{5}")
"""About one word of Chinese or Japanese, or of Thai, Lao, Tibetan, Burmese or Khmer."""


def count_spaced_words(text: str) -> int:
    """The number of words in a text, going by its spaces."""
    return len(text.split())


def count_words(text: str) -> int:
    """About how many words a text has, also in a script that puts no spaces between them."""
    return max(count_spaced_words(text), len(_UNSPACED_WORD.findall(text)))


def name_words(name: str) -> list[str]:
    """Split a column's name into lower-case words: `PatientID` has two."""
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name)
    return re.findall(r"[^\W_]+|#", spaced.casefold()) or [""]


def names_subject(name: str) -> bool:
    """Whether a column is called like the identifier of a person: `patient`, `CustomerNo`."""
    return bool(_SUBJECT.fullmatch("".join(name_words(name))))


def names_identifier(name: str) -> bool:
    """Whether a column is called like an identifier of anything."""
    return names_subject(name) or _is_id(name_words(name))


def names_person(name: str, *, has_texts: bool = True) -> bool:
    """Whether a column is called like what tells people apart: `patient`, `id`, `address`.

    Args:
        has_texts: else it holds numbers, which are no names or addresses.
    """
    joined = "".join(name_words(name))
    is_written = has_texts and bool(_NAME_OR_ADDRESS.fullmatch(joined))
    return is_written or names_subject(name) or bool(_OWN_NUMBER.fullmatch(joined))


def is_personal(name: str) -> bool:
    """Whether a column is called like something that leads to a person: `patient`, `email`."""
    words = {*_PERSONAL, "phone", "iban", "mrn", "ssn", "pid"}
    return names_person(name) or name_words(name)[-1] in words


def is_varied(distinct: int, filled: int) -> bool:
    """Whether a column has too many different values to be one like `ward_id`."""
    return distinct > min(filled / 2, 64)


def is_quantity(name: str) -> bool:
    """Whether a column's name is that of a quantity, whatever its values look like."""
    return bool(_QUANTITIES & set(name_words(name)))


def is_numeric_identifier(name: str, values: NDArray[np.float64]) -> bool:
    """Whether whole numbers name their rows, by the column's name or since none repeats."""
    known = values[:50_000]
    known = known[~np.isnan(known)]
    if len(known) < 2 or (known != np.round(known)).any():
        return False
    words = name_words(name)
    distinct = len(np.unique(known))
    if _is_id(words):
        return is_varied(distinct, len(known))
    if words[-1] in _COUNTERS and distinct >= 0.95 * len(known):
        return True
    if distinct < len(known) or len(known) < 20 or is_quantity(name):
        return False
    # so many measurements of this range would have repeated a value (the birthday problem)
    expected_repeats = len(known) ** 2 / 2 / (known.max() - known.min() + 1)
    is_account = known.min() >= 1e8 and len(str(int(known.min()))) == len(str(int(known.max())))
    return bool(expected_repeats >= 10 or is_account)


def names_files(name: str, levels: Collection[str]) -> bool:
    """Whether any text of a column is the name of a file; files are often named after persons."""
    if len(levels) >= _FILES_MIN and _FILE_COLUMN.fullmatch("".join(name_words(name))):
        return True
    return any(_FILE_ENDING.search(level) for level in levels)


def holds_messages(name: str, cells: Collection[str], count: WordCounter) -> bool:
    """Whether a column such as `subject` or `email` holds sentences, and so names no persons."""
    if "".join(name_words(name)) not in _MESSAGES or not cells:
        return False
    texts = [cell[:1000] for cell in cells]
    words = [word for text in texts for word in text.split()]
    is_mostly_lower = 2 * sum(map(str.islower, words)) > len(words)
    # the name of a person has capitals, and seldom five words
    return sum(map(count, texts)) >= (3 if is_mostly_lower else 5) * len(texts)


def why_no_category(
    name: str, levels: Collection[str], filled: int, count: WordCounter
) -> str | None:
    """Return `IDENTIFIER` or `FREE_TEXT` if the texts of a column are that.

    Args:
        name: of the column.
        levels: its different texts.
        filled: the number of cells in which they were found.
        count: counts the words of a text.
    """
    if len(levels) < 2:
        return None
    if max(map(len, levels)) > 500:
        return FREE_TEXT
    words = name_words(name)
    share = len(levels) / filled
    words_per_text = sum(map(count, levels)) / len(levels)
    has_many = is_varied(len(levels), filled)
    if has_many and words[-1] in _PROSE:
        return FREE_TEXT
    if (has_many and _is_id(words)) or (share > 0.5 and words[-1] in _PERSONAL):
        return IDENTIFIER
    is_prose = words_per_text >= 5 and has_many and len(levels) >= 10
    if is_prose or (share > 0.9 and filled >= 20) or (share > 0.5 and len(levels) > 100):
        return FREE_TEXT if words_per_text >= 4 else IDENTIFIER
    return None


def _is_id(words: list[str]) -> bool:
    return words[0] == "id" or words[-1] in _IDS or bool(_JOINED_ID.fullmatch(words[-1]))
