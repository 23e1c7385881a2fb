"""The tables of the benchmarks, each divided among sites; the label is always the column `y`.

The data directory has heart-{cleveland,hungarian,switzerland,va}.csv.gz and adult.csv.gz of the UCI
repository, with header rows, and housing.csv.gz, the California housing data.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd

HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")


@dataclass(frozen=True)
class Case:
    """The table of each site, and test rows that were set aside from all of them."""

    sites: list[pd.DataFrame]
    test: pd.DataFrame
    is_regression: bool = False


def heart(data: Path, rng: np.random.Generator) -> Case:
    """Four real hospitals."""
    parts = [pd.read_csv(data / f"heart-{name}.csv.gz", na_values="?") for name in HOSPITALS]
    parts = [part.assign(y=part.pop("disease").clip(upper=1)) for part in parts]
    return _split(parts, rng, share=1 / 3)


def adult(data: Path, rng: np.random.Generator) -> Case:
    """By four kinds of employer."""
    table = pd.read_csv(data / "adult.csv.gz", na_values="?").rename(columns={"income": "y"})
    employer = table.workclass.str.extract("(Private|gov|Self)")[0].fillna("other")
    return _split([part for _, part in table.groupby(employer)], rng)


def housing(data: Path, rng: np.random.Generator) -> Case:
    """By five bands of latitude."""
    table = pd.read_csv(data / "housing.csv.gz").rename(columns={"median_house_value": "y"})
    band = np.digitize(table.latitude, [33.5, 35, 37, 38.2])
    return _split([part for _, part in table.groupby(band)], rng, is_regression=True)


PUBLIC: tuple[Callable[[Path, np.random.Generator], Case], ...] = (heart, adult, housing)


def _split(
    parts: list[pd.DataFrame],
    rng: np.random.Generator,
    share: float = 0.25,
    *,
    is_regression: bool = False,
) -> Case:
    shuffled = [part.iloc[rng.permutation(len(part))] for part in parts]
    sites = [part[int(share * len(part)) :] for part in shuffled]
    test = pd.concat([part[: int(share * len(part))] for part in shuffled])
    return Case(sites, test, is_regression)
