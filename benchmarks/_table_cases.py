"""The tables of `tables.py`, each divided among sites; the label is always the column `y`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
from sklearn import datasets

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


def flights(data: Path, rng: np.random.Generator) -> Case:
    """Late arrivals, which depend on the single day."""
    return _skewed(pd.read_csv(data / "hard" / "flights.csv.gz", parse_dates=["when"]), rng)


def insteval(data: Path, rng: np.random.Generator) -> Case:
    """Ratings of 1,128 lecturers by 2,972 students."""
    return _skewed(pd.read_csv(data / "hard" / "insteval.csv.gz"), rng)


def check_times(data: Path, rng: np.random.Generator) -> Case:
    """The time to check an R package: skewed, and soon overfitted."""
    return _skewed(pd.read_csv(data / "hard" / "check_times.csv.gz"), rng, is_regression=True)


def randhie(data: Path, rng: np.random.Generator) -> Case:
    """A year's medical costs, with a deviation of four times their mean."""
    return _skewed(pd.read_csv(data / "hard" / "randhie.csv.gz"), rng, is_regression=True)


def many_classes(rng: np.random.Generator) -> Case:
    """Ten digits; each of four sites has four or six of them."""
    table = datasets.load_digits(as_frame=True).frame.rename(columns={"target": "y"})
    site = (table.y + rng.integers(2, size=len(table))) % 4
    return _split([part for _, part in table.groupby(site)], rng)


def tiny_sites(rng: np.random.Generator) -> Case:
    """Three wines at six sites of about 20 rows."""
    table = datasets.load_wine(as_frame=True).frame.rename(columns={"target": "y"})
    return _split(_dealt(table, 6, rng), rng, share=1 / 3)


def few_rows(rng: np.random.Generator) -> Case:
    """The progress of diabetes: a noisy quantity, 330 rows."""
    table = datasets.load_diabetes(as_frame=True, scaled=False).frame
    return _split(_dealt(table.rename(columns={"target": "y"}), 3, rng), rng, is_regression=True)


def dates(rng: np.random.Generator) -> Case:
    """Made-up hourly rentals with rush hours, seasons and a trend; each site has its own months."""
    time = pd.date_range("2022-01-01", periods=12_000, freq="h")
    rush = np.exp(-((time.hour - 8) ** 2) / 2) + np.exp(-((time.hour - 17) ** 2) / 3)
    leisure = np.exp(-((time.hour - 14) ** 2) / 18)
    warmth = 12 - 10 * np.cos(time.day_of_year / 58.1) + rng.normal(0, 4, len(time))
    weather = rng.choice(["clear", "cloudy", "rain"], len(time), p=[0.6, 0.3, 0.1])
    level = np.where(time.day_of_week < 5, 0.1 + rush + 0.3 * leisure, 0.1 + leisure)
    level *= np.linspace(100, 200, len(time)) * np.exp(-(((warmth - 22) / 20) ** 2))
    level *= np.where(weather == "rain", 0.4, 1)
    table = pd.DataFrame({"time": time, "warmth": warmth, "weather": weather})
    table["y"] = rng.poisson(level * rng.gamma(20, 0.05, len(time)))
    site = np.arange(len(table)) * 4 // len(table)
    return _split([part for _, part in table.groupby(site)], rng, is_regression=True)


def skewed_label(rng: np.random.Generator) -> Case:
    """Made-up log-normal claims, with a category of 150 levels; sites differ in size."""
    rows = 8000
    town = rng.zipf(1.3, rows) % 150
    table = pd.DataFrame(
        {
            "value": rng.lognormal(9, 0.8, rows).round(),
            "age": rng.integers(18, 85, rows),
            "town": [f"town {number}" for number in town],
            "cover": rng.choice(["basic", "full"], rows),
            "noise": rng.normal(size=rows),
        }
    )
    risk = 0.8 * np.log(table.value) + ((table.age - 50) / 30) ** 2 + rng.normal(0, 0.3, 150)[town]
    table["y"] = np.exp(risk + np.where(table.cover == "full", 0.5, 0) + rng.normal(0, 0.3, rows))
    site = rng.choice(4, rows, p=[0.6, 0.25, 0.1, 0.05])
    return _split([part for _, part in table.groupby(site)], rng, is_regression=True)


def interactions(rng: np.random.Generator) -> Case:
    """Made-up classes that no single column tells apart, among many columns of noise."""
    x, y = datasets.make_classification(
        6000, 30, n_informative=8, n_clusters_per_class=4, random_state=int(rng.integers(1000))
    )
    table = pd.DataFrame(x).add_prefix("x").assign(y=y)
    return _split(_dealt(table, 4, rng), rng)


PUBLIC: tuple[Callable[[Path, np.random.Generator], Case], ...] = (heart, adult, housing)
HARD: tuple[Callable[[Path, np.random.Generator], Case], ...] = (
    flights,
    insteval,
    check_times,
    randhie,
)
OTHERS: tuple[Callable[[np.random.Generator], Case], ...] = (
    *(many_classes, tiny_sites, few_rows),
    *(dates, skewed_label, interactions),
)


def _dealt(table: pd.DataFrame, sites: int, rng: np.random.Generator) -> list[pd.DataFrame]:
    return [table.iloc[rows] for rows in np.array_split(rng.permutation(len(table)), sites)]


def _skewed(table: pd.DataFrame, rng: np.random.Generator, *, is_regression: bool = False) -> Case:
    """Five sites of 200 rows or more, by Dirichlet 0.5 on the classes or the label's quintiles."""
    groups = pd.qcut(table.y.rank(method="first"), 5, labels=False) if is_regression else table.y
    site = np.zeros(len(table), int)
    while np.bincount(site, minlength=5).min() < 200:
        for group in np.unique(groups):
            rows = np.flatnonzero(groups == group)
            site[rows] = rng.choice(5, len(rows), p=rng.dirichlet([0.5] * 5))
    return _split([part for _, part in table.groupby(site)], rng, is_regression=is_regression)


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
