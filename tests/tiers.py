"""Spreads the cases of a parametrized test over the quick, slow and extended tiers."""

import pytest


def slow_cases(*cases):
    """Mark cases for `make test-slow`. A tuple holds the values of several parameters."""
    return _marked(cases, pytest.mark.slow)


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
