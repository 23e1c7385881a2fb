"""Decides what each level of a folder is: a split, the class, the patient, or something other.

    scans/train/benign/ductal/patient-7/1.png       split/class/other/patient

The names of classes leave the site, so they are taken from only three sources: the user's
`--layout`, a spec that has them all already, or the top folders if nothing speaks against those.
In every other case the layout has a doubt, which shows the readings and the option for each.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

from p2pfl.errors import ConfigError
from p2pfl.products.media import folder_names as names
from p2pfl.products.media.folder_names import Split
from p2pfl.support.units import list_text

SPLIT, CLASS, PATIENT, OTHER = "split", "class", "patient", "other"

GROUPS_MIN = 10
LARGEST_SHARE = 0.25
"""Fewer or larger groups than these cannot be split into a fifth and the rest."""

_FEW_FILES = 10
_MANY_FOLDERS = 5
"""So many folders may be patients, if they mostly have few files or are written like names."""

type _Folders = tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class Hints:
    """What is known of a folder's layout before it is looked at.

    Attributes:
        given: the user's `--layout`.
        is_class: whether a name is a class of the pinned spec or of the stored model.
        earlier: the layout of the run so far, whose level of patients is kept.
        takes_first_folder: the patient is the first folder below the class, unless `given` names
            another. That depends on no other file, as privacy needs, and runs of 0.4 had it so.
    """

    given: str | None = None
    is_class: Callable[[str], bool] = lambda name: False
    earlier: str = ""
    takes_first_folder: bool = False


class Place(NamedTuple):
    """The class, the patient and the split of a file; None for what its folders do not say."""

    label: str | None
    group: str | None
    split: Split | None


@dataclass(frozen=True)
class Layout:
    """How a folder is read.

    Attributes:
        levels: a word for each level of folders, as `--layout` takes them.
        doubt: why the classes may be none, and how to say what is meant. Unless it is empty or
            `is_known`, nothing of this reading may leave the site.
        is_known: the spec or the stored model has all these classes already.
        caution: a warning, if the patients may lie at another level than was guessed.
    """

    levels: str = CLASS
    doubt: str = ""
    is_known: bool = False
    caution: str = ""


def read_layout(files: Sequence[Sequence[str]], hints: Hints) -> tuple[Layout, list[Place]]:
    """Decide the layout of a folder, and place each of its files.

    Args:
        files: for each file the names of its folders, and then its own.
        hints: see there.

    Raises:
        ConfigError: the given layout is malformed, or contradicts the folders.
    """
    paths = [_without_doubled_split(tuple(file[:-1])) for file in files]
    if hints.given is None:
        roles, sides = _usual_roles(paths)
    else:
        roles, sides = _given_roles(hints.given, paths)
    at = roles.index(CLASS)
    usable = [path for path in paths if _has_class(path, roles, sides)]
    is_known = _are_classes(usable, at, hints)
    if hints.given is None and not is_known:
        for level in range(at + 1, max(map(len, usable), default=0)):
            if _are_classes(usable, level, hints):
                roles, sides = _given_roles(_with_class_at(level, usable), paths)
                at, is_known = level, True
                usable = [path for path in paths if _has_class(path, roles, sides)]
                break
    if hints.given is None:
        doubt = _doubt(usable, roles, hints, is_known=is_known) if usable else _no_classes(sides)
    else:
        doubt = _stray_patients(usable, at, hints)
    roles, find_patient, caution = _patients(usable, roles, hints)
    places = []
    for path in paths:
        split = _side(path, roles, sides)
        if _has_class(path, roles, sides):
            places.append(Place(path[at], find_patient(path), split))
        else:
            places.append(Place(None, None, split))
    if not hints.takes_first_folder:
        places = _with_patients_of_file_names(places, [file[-1] for file in files])
    return Layout("/".join(roles), doubt, is_known, caution), places


# --- splits and the level of the classes --------------------------------------------------------


def _without_doubled_split(path: _Folders) -> _Folders:
    """An archive often unpacks as `train/train/cat`."""
    is_doubled = len(path) > 2 and path[0] == path[1] and bool(names.split_families(path[:1]))
    return path[1:] if is_doubled else path


def _usual_roles(paths: Sequence[_Folders]) -> tuple[list[str], dict[str, Split]]:
    """The classes are the top folders, below or above the splits if there are any."""
    if sides := _top_splits(paths):
        return [SPLIT, CLASS], sides
    if sides := _paired_splits(_level(paths, 1)):
        is_everywhere = all(path[1:2] and path[1] in sides for path in paths if path)
        if is_everywhere:
            return [CLASS, SPLIT], sides
    return [CLASS], {}


def _top_splits(paths: Sequence[_Folders]) -> dict[str, Split]:
    """The top folders that are splits, if any; `train` beside `bus` is a class."""
    below: dict[str, set[str | None]] = defaultdict(set)
    for path in filter(None, paths):
        below[path[0]].add(path[1] if len(path) > 1 else None)
    for addition, splits in names.split_families(below).items():
        folders = set().union(*(below[top] for top in splits))
        others = set().union(*(below[top] for top in below if top not in splits))
        is_pair = len(set(splits.values())) == 2  # such as seg_train and seg_test
        has_classes = None not in folders and len(folders) > 1
        is_beside_new_images = "train" in splits.values() and has_classes and others == {None}
        is_plain = not addition and (not others or is_beside_new_images)
        is_one_class = folders == {None} and [*map(str.lower, splits)] == ["valid"]
        if is_pair or (is_plain and not is_one_class):
            return splits
    return {}


def _paired_splits(level: Collection[str]) -> dict[str, Split]:
    families = names.split_families(level).values()
    return next((one for one in families if len(set(one.values())) == 2), {})


def _given_roles(text: str, paths: Sequence[_Folders]) -> tuple[list[str], dict[str, Split]]:
    roles = [word.strip().lower() for word in text.replace("\\", "/").strip("/ ").split("/")]
    counts = Counter(roles)
    is_repeated = max(counts[SPLIT], counts[PATIENT]) > 1
    if counts.keys() - {SPLIT, CLASS, PATIENT, OTHER} or counts[CLASS] != 1 or is_repeated:
        raise ConfigError(
            f"--layout '{text:.80}' must have one word for each level of folders, as in "
            "split/patient/class: class once, split and patient at most once, and else other"
        )
    if SPLIT not in roles:
        if roles[0] != OTHER and (tops := _top_splits(paths)) and max(map(len, paths)) > len(roles):
            raise ConfigError(
                f"--layout {text} lacks the top folders ({_some(tops)}); give --layout split/{text}"
            )
        return roles, {}
    level = _level(paths, roles.index(SPLIT))
    sides = _paired_splits(level)
    for family in names.split_families([*filter(names.is_like_a_split, level)]).values():
        sides = family | sides
    if level and not sides:
        raise ConfigError(
            f"--layout {text} takes {_some(level)} for splits, but none is named like train, val "
            "or test; rename them, or write other for that level"
        )
    return roles, sides


def _side(path: _Folders, roles: Sequence[str], sides: dict[str, Split]) -> Split | None:
    if SPLIT not in roles or len(path) <= roles.index(SPLIT):
        return None
    return sides.get(path[roles.index(SPLIT)])


def _has_class(path: _Folders, roles: Sequence[str], sides: dict[str, Split]) -> bool:
    is_in_split = SPLIT not in roles or _side(path, roles, sides) is not None
    return len(path) > roles.index(CLASS) and is_in_split


def _are_classes(paths: Sequence[_Folders], at: int, hints: Hints) -> bool:
    level = _level(paths, at)
    return 2 * level.total() > len(paths) and all(map(hints.is_class, level))


def _with_class_at(at: int, paths: Sequence[_Folders]) -> str:
    """The likeliest `--layout` that has the classes at this level."""
    roles: list[str] = []
    lower = (_level(paths, below) for below in range(at + 1, max(map(len, paths))))
    has_patients = any(_most(level, names.patient_in) for level in lower)
    for level in (_level(paths, above) for above in range(at)):
        if SPLIT not in roles and (_paired_splits(level) or any(map(names.is_like_a_split, level))):
            roles.append(SPLIT)
        elif has_patients or len(level) == 1 or _most(level, names.is_occasion):
            roles.append(OTHER)
        else:
            roles.append(PATIENT)
            has_patients = True
    return "/".join([*roles, CLASS])


# --- doubts -------------------------------------------------------------------------------------


def _no_classes(sides: Collection[str]) -> str:
    seen = f"its folders {_some(sides)} have no subfolders" if sides else "it has no subfolders"
    return (
        f"{seen}; give each class a folder, as in scans/benign/1.png, or name the files in a "
        "table with --label"
    )


def _doubt(paths: Sequence[_Folders], roles: list[str], hints: Hints, *, is_known: bool) -> str:
    """What speaks against the classes of these roles, with the option for each reading."""
    at = roles.index(CLASS)
    level = _level(paths, at)
    new = level if is_known else Counter({n: c for n, c in level.items() if not hints.is_class(n)})
    depth = max(map(len, paths))
    deeper = [below for below in range(at + 1, depth) if _may_be_class(paths, at, below)]
    reason = next(_signs(paths, at, new, deeper), "")
    if not reason:
        return ""
    shared = [below for below in deeper if _is_shared(paths, at, below)]
    readings = [
        f"--layout {_with_class_at(below, paths)} if the classes are {_some(_level(paths, below))}"
        for below in (shared or deeper)[:2]
    ]
    readings.append(f"--layout {'/'.join(roles)} if the classes are {_some(level)}")
    table = "" if deeper else ", or else name the files and their classes in a table with --label"
    return (
        f"the names of classes are sent to the swarm, and these folders may be no classes, since "
        f"{reason}; give {', or '.join(readings)}{table}"
    )


def _signs(
    paths: Sequence[_Folders], at: int, new: Counter[str], deeper: Sequence[int]
) -> Iterator[str]:
    """Yield the signs that a level holds no classes; `new` has its names that no spec has."""
    level = _level(paths, at)
    for below in deeper:
        if _is_shared(paths, at, below):
            yield f"several of them hold the same folders ({_some(_level(paths, below))})"
    if len(level) == 1 and deeper:
        yield "there is only one, and it holds several folders"
    for name in filter(names.is_like_a_split, new):
        if len(_level([path for path in paths if path[at] == name], at + 1)) > 1:
            yield f"'{name:.40}' is named like a split, and holds several folders"
    if found := [name for name in new if names.is_personal(name) or names.has_serial_number(name)]:
        yield f"{_one(found)} looks like a patient or a record"
    if found := _persons(level, new):
        yield f"{_one(found)} is written like the name of a person"
    if found := [name for name in new if names.is_container(name)]:
        yield f"{_one(found)} does not say what its files show"
    if found := [name for name in names.numbered(level) if name in new]:
        yield f"they are numbered, as {_one(found)} is"
    if (seconds := _level(paths, at + 1)) and _most(seconds, names.is_visit):
        yield f"they hold days or examinations, such as {_one(seconds)}"
    are_digits = all(len(name) == 1 for name in level)
    if len(new) >= _MANY_FOLDERS and median(new.values()) < _FEW_FILES and not are_digits:
        yield f"most of them have fewer than {_FEW_FILES} files"


def _persons(level: Counter[str], new: Counter[str]) -> list[str]:
    """The new names that are written like those of persons, where classes hardly explain that."""
    full = [name for name in names.full_names(level) if name in new]
    written = {*full, *names.surnames(level)}
    if len(level) >= _MANY_FOLDERS and 2 * len(written) > len(level):
        return [name for name in written if name in new]
    if _most(level, str.islower):  # a stray folder among classes; `COVID` is an abbreviation
        return [name for name in written if name in new and (name in full or not name.isupper())]
    return [name for name in full if 2 * len(full) > len(level) or new[name] < _FEW_FILES]


def _may_be_class(paths: Sequence[_Folders], top: int, at: int) -> bool:
    """Whether a deeper level is another plausible reading; patients and splits are none."""
    level = _level(paths, at)
    if len(level) < 2 or _paired_splits(level) or _most(level, names.is_personal):
        return False
    sorts = (names.is_view, names.is_visit, names.is_occasion)
    if at > top + 1 and any(_most(level, sort) for sort in sorts):
        return False  # they divide the folder of a patient
    is_counted = 2 * len(names.numbered(level)) > len(level) or _most(level, str.isdigit)
    return not (is_counted and len(level) > len(_level(paths, at - 1)))


def _is_shared(paths: Sequence[_Folders], at: int, below: int) -> bool:
    """Whether most files of a deeper level lie under names that several upper folders have."""
    parents = Counter(name for _, name in {(p[at], p[below]) for p in paths if len(p) > below})
    level = _level(paths, below)
    is_few = len(level) < GROUPS_MIN or len(level) <= len(_level(paths, at))
    shared = sum(count for name, count in level.items() if parents[name] > 1)
    return is_few and 2 * shared > level.total()


def _stray_patients(paths: Sequence[_Folders], at: int, hints: Hints) -> str:
    """A given layout fits most files; some that lie deeper or higher may still name a patient."""
    level = _level(paths, at)
    found = [name for name in level if names.is_personal(name) and not hints.is_class(name)]
    is_meant = len(found) == len(level) and PATIENT not in str(hints.given).lower()
    if not found or is_meant:
        return ""
    return (
        f"with --layout {hints.given} {_one(found)} would be sent to the swarm as a class, but it "
        "looks like a patient; put all classes at the same level, or rename that folder"
    )


# --- patients -----------------------------------------------------------------------------------


def _patients(
    paths: Sequence[_Folders], roles: list[str], hints: Hints
) -> tuple[list[str], Callable[[_Folders], str | None], str]:
    """The roles with a level of patients, what finds the patient of a file, and a warning."""
    first = len(roles)
    if PATIENT in roles:
        at = roles.index(PATIENT)
        return roles, lambda path: path[at] if len(path) > at else None, ""
    deep = [path for path in paths if len(path) > first]
    earlier = hints.earlier.split("/")
    caution = ""
    if not deep or hints.takes_first_folder:
        at = first
    elif PATIENT in earlier[first:]:
        at = earlier.index(PATIENT)
    else:
        at, caution = _level_of_patients(deep, roles)

    def find(path: _Folders) -> str | None:
        below = path[first:]
        named = None if hints.takes_first_folder else next(filter(names.patient_in, below), None)
        return named or (path[min(at, len(path) - 1)] if below else None)

    found = [*roles, *[OTHER] * (at - first), PATIENT] if deep else roles
    return found, find, caution


def _level_of_patients(paths: Sequence[_Folders], roles: Sequence[str]) -> tuple[int, str]:
    """The level that is named so, or else the highest one that can be split.

    A level that is too high does no harm, since a patient's folders stay together in it.
    """
    first = len(roles)
    levels = {at: _level(paths, at) for at in range(first, max(map(len, paths)))}
    for at, level in levels.items():
        if _most(level, names.patient_in):
            return at, ""
    passed = []
    for at, level in levels.items():
        if _most(level, names.is_occasion) or _paired_splits(level):
            continue
        if len(level) >= GROUPS_MIN and max(level.values()) <= LARGEST_SHARE * len(paths):
            break
        if len(level) > 1:
            passed.append(at)
    else:
        return (passed or [first])[0], ""
    if not passed:
        return at, ""
    upper, lower = ("/".join([*roles, *[OTHER] * (n - first), PATIENT]) for n in (passed[0], at))
    return at, (
        f"folders such as {_one(levels[at])} are taken as the patients; if those such as "
        f"{_one(levels[passed[0]])} are, the score may be too high; --layout {lower} or "
        f"--layout {upper} says which"
    )


def _with_patients_of_file_names(places: list[Place], files: Sequence[str]) -> list[Place]:
    """Files in no patient's folder may name theirs, as `person7_left.png` does."""
    found = [
        names.patient_in(file) if place.label and not place.group else None
        for place, file in zip(places, files, strict=True)
    ]
    counts = Counter((place.label, name) for place, name in zip(places, found, strict=True) if name)
    if max(counts.values(), default=0) < 2:  # they only number the files
        return places
    return [
        place._replace(group=name) if name else place
        for place, name in zip(places, found, strict=True)
    ]


def _level(paths: Sequence[_Folders], at: int) -> Counter[str]:
    """The number of files under each name of a level."""
    return Counter(path[at] for path in paths if len(path) > at)


def _most(level: Collection[str], test: Callable[[str], object]) -> bool:
    return 2 * sum(1 for name in level if test(name)) > len(level)


def _some(level: Collection[str]) -> str:
    return list_text([f"'{name:.40}'" for name in sorted(level)], 3)


def _one(level: Collection[str]) -> str:
    return f"'{min(level):.40}'"
