"""Spreads the cases of a parametrized test over the quick, slow and extended tiers."""

import pytest


def slow_cases(*cases):
    """Mark cases for `make test-slow`. A tuple holds the values of several parameters."""
    return _marked(cases, pytest.mark.slow)


def extended_case(*values):
    """Mark one case for `make test-extended`."""
    return pytest.param(*values, marks=pytest.mark.extended)


def further_combinations(cases, shift=0):
    """Return the cases of a test that are not needed to try each value of each parameter once.

    The first values of all parameters stay together, then the second ones, and so on, and a shorter
    list begins again. With `shift`, the list next to the function begins so many values later.
    """
    places = [_places(cases, mark.args[0]) for mark in cases[0].iter_markers("parametrize")]
    first, *others = sizes = [max(one) + 1 for one in places]
    needed = {((at + shift) % first, *(at % size for size in others)) for at in range(max(sizes))}
    return [case for case, *place in zip(cases, *places, strict=True) if tuple(place) not in needed]


def _places(cases, names):
    """Number the values of these parameters; by identity, since arrays cannot be compared."""
    names, known = [names] if isinstance(names, str) else names, {}
    values = (tuple(id(case.callspec.params[name]) for name in names) for case in cases)
    return [known.setdefault(one, len(known)) for one in values]


def unlisted_slow_cases(cases, ids):
    """Return the slow cases of a test whose ids are not among these, which must all exist."""
    if unknown := set(ids) - {case.callspec.id for case in cases}:
        raise ValueError(f"{cases[0].originalname} has no case {min(unknown)!r}")
    return [one for one in cases if one.get_closest_marker("slow") and one.callspec.id not in ids]


def seeds(*, quick=0, slow=0, extended=0, first=0):
    """Return consecutive seeds, with the given number in each tier."""
    numbers = range(first, first + quick + slow + extended)
    return [
        *numbers[:quick],
        *slow_cases(*numbers[quick : quick + slow]),
        *_marked(numbers[quick + slow :], pytest.mark.extended),
    ]


def _marked(cases, mark):
    return [pytest.param(*(one if type(one) is tuple else [one]), marks=mark) for one in cases]
