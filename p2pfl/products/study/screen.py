"""What a site is told before it approves a study, as data that a terminal or a page lays out.

Every sentence follows from the configuration with which the node will run. What the study's author
has written freely is kept apart, so that it can be shown as a quotation.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from p2pfl.config import DeviceConfig
from p2pfl.config.sections import StopConfig
from p2pfl.gossip.rules.links.budget import allows_low_rank
from p2pfl.products import media
from p2pfl.products.study.dry_check import Fit, dry_embedders
from p2pfl.products.study.settings import has_roster_file
from p2pfl.products.study.study import Study
from p2pfl.products.study.task_file import foreseen_faults
from p2pfl.products.sums.rules import wording
from p2pfl.products.sums.rules.question import Roster
from p2pfl.products.tables.columns.table import Categories, level_key, name_key
from p2pfl.products.tables.kinds import KINDS
from p2pfl.products.tables.kinds.category import CategorySpec
from p2pfl.products.tables.spec.spec import ClassLabel, Spec
from p2pfl.products.tables.sums.cautions import outside_sentences
from p2pfl.runtime.privacy import study_hours
from p2pfl.support.records import CELL_ROWS
from p2pfl.support.text import printable
from p2pfl.support.units import and_list, count_text, list_text

_UNUSED_SHOWN = 12


@dataclass(frozen=True)
class Part:
    """Some sentences under one short heading."""

    heading: str
    sentences: tuple[str, ...]


@dataclass(frozen=True)
class Screen:
    """All that a person reads before approving.

    Attributes:
        purpose, contact: the author's own words, which nothing has verified.
        code: the whole task file; empty if the study has none.
    """

    name: str
    digest: str
    site: str
    purpose: str
    contact: str
    parts: tuple[Part, ...]
    code: str


@dataclass(frozen=True)
class Past:
    """What a site has done before, as far as it bears on a study; all but `study` are sentences.

    Attributes:
        study: the one that is replaced in its state directory.
        excess: how this start goes beyond the site's approval of this study.
        losses: the protections that it gives up.
        budget, sums: what the site has spent of epsilon, and with whom it has summed.
        run: the run of this study that has ended.
    """

    study: Study | None
    excess: Iterable[str]
    losses: Iterable[str]
    budget: Iterable[str]
    sums: Iterable[str]
    run: Iterable[str]


def make_screen(
    study: Study, config: DeviceConfig, data: Path | None, fit: Fit | None, past: Past
) -> Screen:
    """Describe what taking part means for one site.

    Args:
        config: of its node, with the invitation's addresses.
        fit: its data; None for a task file.
    """
    parts: dict[str, Iterable[str]] = {"Changed": past.excess, "Next run": past.run}
    if past.study is not None:
        parts["Amended"] = _amendment(past.study, study)
    parts["You accept"] = past.losses
    parts["With"] = _company(study, config)
    if (spec := study.spec) is None or fit is None:
        parts["Code"] = _of_code(study, data)
        parts["Warnings"] = foreseen_faults(study.code, study.data, data)
        parts["Leaves"] = _of_task(config)
    else:
        parts["Your data"] = _your_data(study, config, fit)
        parts["Label"] = _label(spec, fit)
        parts["Used"] = _used(spec)
        parts["Not used"] = _unused(fit, config)
        parts["Warnings"] = _warnings(study, spec, fit, config)
        is_summed = study.method == "sums"
        if is_summed:
            parts["Questions"] = _questions(study, config)
        parts["Leaves"] = _of_sums(study, config) if is_summed else _of_model(spec, config)
    parts |= {"Budget": past.budget, "Earlier": past.sums}
    if study.method == "model":
        parts["Ends"] = _end(study, config)
    listed = (Part(heading, tuple(map(printable, texts))) for heading, texts in parts.items())
    shown = tuple(part for part in listed if part.sentences)
    return Screen(
        study.name, study.digest, config.name, study.purpose, study.contact, shown, study.code
    )


def _amendment(earlier: Study, study: Study) -> Iterator[str]:
    before, now = earlier.model_dump(), study.model_dump()
    changed = [key.replace("task_file", "the code") for key in now if before[key] != now[key]]
    what = f"It differs in {and_list(changed)}." if changed else "Only its wording differs."
    replaces = f'This replaces the study "{earlier.name}", {earlier.digest[:8]}, at this site'
    if (earlier.name, earlier.id) != (study.name, study.id):
        yield f"{replaces}, but is another study. Another --state-dir would keep both."
    else:
        yield f"{replaces}{'' if study.id else ', since it has that name and no id'}. {what}"
    has_more_epsilon = (study.epsilon or math.inf) > (earlier.epsilon or math.inf)
    if has_more_epsilon or (earlier.method, study.method) == ("sums", "model"):
        yield "It protects the rows less than the earlier one."
    if earlier.epsilon is None and study.epsilon is not None:
        yield "Epsilon cannot take back what the earlier study has sent without noise."
    if earlier.method == "model" and study.method == "sums":
        yield "Secure sums cannot take back what the earlier study has sent of these rows."
    if earlier.method == "sums":
        yield "The earlier results stay in the state directory, and count for later warnings."
        yield "You need not type a site's digits again, but a new site has to hear yours."
    else:
        yield "Training starts anew. Earlier results are kept in a folder of the state directory."


def _company(study: Study, config: DeviceConfig) -> Iterator[str]:
    others = [site for site in study.sites if site != config.name]
    yield f"This site is {config.name}, and takes part with {and_list(others)}."
    if config.peers:
        yield f"It connects to {and_list(list(dict.fromkeys(config.peers)))}."
    if config.mdns:
        yield "It looks for the others on the local network, where it announces its name."
    if study.method == "model":
        yield (
            "Whoever has the invitation is a member, also a host, and can see all that leaves. "
            "Nothing verifies the names."
        )
    elif not has_roster_file(config):
        yield (
            "Once all sites have joined, each reads six digits to the others, as by telephone, to "
            "prove who it is. Nothing is answered before you have typed theirs."
        )
    else:
        yield "Your --roster says who the others are. They must give it too, or they wait forever."
    if config.fault_model == "byzantine":
        yield (
            "Received models are filtered and clipped. That stops crude forgeries by a few "
            "members, but neither a backdoor nor a well-informed attacker."
        )


def _your_data(study: Study, config: DeviceConfig, fit: Fit) -> Iterator[str]:
    yield f"{fit.table.source} fits, with {count_text(fit.table.rows, 'row')}."
    if config.table.missing:
        yield f"These count as missing values too: {', '.join(config.table.missing)}."
    if config.table.group:
        yield f"Rows with the same {config.table.group} are held out together. No id leaves."
        if study.group and name_key(study.group) != name_key(config.table.group):
            yield f"That column stands for the study's {study.group}."
    if study.holdout == 0:
        yield "No row is held out, so the model gets no score."
    elif study.holdout is not None:
        yield f"About {study.holdout:.0%} of the rows are held out, to score the model."
    for note in fit.table.notes:
        yield f"Note: {note}."


def _label(spec: Spec, fit: Fit) -> Iterator[str]:
    label = fit.table.label
    if not (isinstance(spec.label, ClassLabel) and isinstance(label, Categories)):
        yield f"{spec.label.name}, a quantity."
        return
    rows = dict(zip(label.keys, label.counts.tolist(), strict=True))
    classes = [f"{name} ({rows.get(level_key(name), 0):,} here)" for name in spec.classes]
    yield f"{spec.label.name}, with the classes {and_list(classes)}."
    if spec.label.negative:
        yield f"Negative is {' or '.join(spec.label.negative)}; every other value is positive."


def _used(spec: Spec) -> Iterator[str]:
    for name, kind in KINDS.items():
        if columns := [column.name for column in spec.columns if column.kind == name]:
            yield f"As {kind.plural}: {', '.join(columns)}."
    for backbone in dict.fromkeys(spec.backbones.values()):
        how = f"the model {backbone.name}"
        if backbone == media.known("text", "hashed"):
            how = "hashing their words"
        plural = KINDS[backbone.kind].plural
        yield f"The {plural} were checked. After your approval, they are embedded here by {how}."


def _unused(fit: Fit, config: DeviceConfig) -> Iterator[str]:
    group = name_key(config.table.group or "")
    if unused := [name for name in fit.unused if name_key(name) != group]:
        yield f"{list_text(unused, _UNUSED_SHOWN)}. Neither their values nor their names leave."


def _warnings(study: Study, spec: Spec, fit: Fit, config: DeviceConfig) -> Iterator[str]:
    table = fit.table
    for warning in table.warnings:
        yield f"{warning}."
    for backbone in dict.fromkeys(spec.backbones.values()):
        if name := dry_embedders(config).download_of(backbone):
            yield (
                f"{name} is not on this computer, and is downloaded from the Hugging Face Hub "
                f"after your approval. Without internet, run `p2pfl backbones --{backbone.kind}"
                f"-model {name} --out DIR` elsewhere, copy DIR here, and give --backbones DIR."
            )
    if config.table.group is not None and not any(len(one.sizes) for one in table.groups):
        yield "No row is in a group. If a person has several rows, the score may be too high."
    if study.is_pinned:
        yield from (f"{sentence}." for _, sentence in outside_sentences(table, spec))
    elif not config.table.share_stats:
        yield (
            "The study gives no ranges, so the columns are scaled by the other sites' statistics. "
            "If no site shares any, the model may be worse than your own."
        )
    for key, column in table.features.items():
        listed = spec.features[key]
        if column.is_missing.all():
            yield f"{column.name} has no value in any row."
        elif study.is_pinned and isinstance(listed, CategorySpec):
            assert isinstance(column, Categories)
            known = set(map(level_key, listed.levels))
            if others := [level for level in column.levels if level_key(level) not in known]:
                yield f"{column.name} has values that the study does not list: {list_text(others)}."


def _of_model(spec: Spec, config: DeviceConfig) -> Iterator[str]:
    yield from _weights(config)
    if config.privacy.is_on:
        if config.table.share_stats:
            yield "A histogram of each used column, once, with noise from the same budget."
        yield "No score, and no exact count."
    elif config.table.share_stats:
        yield from _statistics(spec)
        groups = config.table.subgroup
        by_group = f", also by {and_list(groups)}" if groups else ""
        yield f"The number of rows in all and in each class, and the model's scores{by_group}."
        yield (
            "For the report: each column's importance, warnings about the data, and how often or "
            "how far the model errs in groups of held-out rows (its calibration)."
        )
        yield "The score of a model that this site trains alone, for comparison."
    else:
        yield "The number of rows and the model's overall score, but no statistic of a column."
    if spec.backbones and not config.privacy.is_on:
        sent = "The weights and the mean embedding" if config.table.share_stats else "The weights"
        yield f"No image, text or file name. {sent} can still reveal embeddings and words."
    yield from _presence(config)


def _statistics(spec: Spec) -> Iterator[str]:
    kinds = {column.kind for column in spec.columns if column.backbone is None}
    if kinds:
        yield (
            f"For each used column: its missing values, the counts and means of groups of "
            f"{CELL_ROWS} rows or more, a number's sum of squares, and how it goes with the label "
            "and changes over time. That is no privacy guarantee."
        )
    if not spec.classes:
        yield "Bounds between which all values of the label lie."
    if "category" in kinds:
        yield (
            f"The values of a category that {CELL_ROWS} rows or more share, and a short "
            "fingerprint of all its values if it has very many."
        )
    if spec.backbones:
        yield "The mean embedding, and the numbers of broken and repeated images or texts."


def _of_sums(study: Study, config: DeviceConfig) -> Iterator[str]:
    yield "Only masked parts of sums. No model, statistic or score of this site alone."
    roster = Roster({site: site for site in study.sites}, study.colluding)
    _, totals, exact = wording.limits(config.name, roster, None)
    yield totals
    if not config.privacy.is_on:
        yield exact
    else:
        yield (
            f"Only questions with noise are answered, within epsilon {config.privacy.epsilon:g} "
            f"for each row, while at most {study.colluding} of the others give their noise away."
        )
    yield (
        "Whoever has the invitation sees this site's name and address, the questions and who "
        "approves, but no figure."
    )


def _questions(study: Study, config: DeviceConfig) -> Iterator[str]:
    if listed := study.listed():
        yield "With the study you approve these, each to be answered once unless you ask again:"
        yield from (f"{number}. {one.title}" for number, one in enumerate(listed, 1))
    if config.approve_all:
        yield "With --approve-all, a question waits for you only after a warning."
    elif listed:
        yield "Any other question waits for your approval, and so does one that gets a warning."
    else:
        yield "Each question waits for your approval."


def _of_code(study: Study, data: Path | None) -> Iterator[str]:
    yield (
        f"The study brings the program {Path(str(study.task)).name}, which is shown in full. It "
        "runs only after your approval, and then with all your rights."
    )
    yield "Nothing limits what it reads or sends, and the packages that it imports are not shown."
    if data is not None:
        yield f"It finds {data} beside itself, as {study.data or data.name}."
    yield (
        "Only the program can tell whether your data fit its model. That shows after your "
        "approval, but before p2pfl connects to anybody."
    )


def _of_task(config: DeviceConfig) -> Iterator[str]:
    yield "Whatever the program sends by itself. Besides, p2pfl sends the following."
    yield from _weights(config)
    if not config.privacy.is_on:
        yield "The number of rows, and the model's scores, with the number of held-out rows."
        yield "If the program sets epochs, the steps that it plans and has taken."
    if config.shares_moments:
        yield (
            "If the program trains with Adam, its second moments, which show the classes and "
            "words that this site has."
        )
    yield (
        "The names of classes and columns that the program gives and, if it sets swarm_scaling, "
        f"sums of squares, and counts and means of groups of {CELL_ROWS} rows or more."
    )
    yield from _presence(config)


def _weights(config: DeviceConfig) -> Iterator[str]:
    privacy = config.privacy
    if not privacy.is_on:
        yield "The model's weights, many times. Members can read training rows out of them."
        if allows_low_rank(config):
            yield (
                "Unless the model is very small, the main directions of its latest updates. They "
                "show which rows and words this site has just trained on."
            )
        return
    yield (
        "The model's weights, with noise: they are differentially private for each training row, "
        f"with epsilon {privacy.epsilon:g} and delta {privacy.delta:g}. That does not cover "
        "further rows of the same person, or other uses of the rows."
    )


def _presence(config: DeviceConfig) -> Iterator[str]:
    yield "A description of the model, with the names of its layers, columns and classes."
    text = "This site's name, address and settings, and when and how fast it trains"
    if config.privacy.is_on:
        yield f"{text}, which shows roughly how many rows it has."
        yield "How much of its privacy budget is spent."
        return
    figures = ["its training loss"]
    if config.shares_stats:
        figures += ["its optimizer", "its learning rate"] if config.train.share_schedule else []
        figures.append("the size of its updates")
    yield f"{text}, with {and_list(figures)}."
    if config.shares_schedule:
        yield "How far the learning rate has decayed."


def _end(study: Study, config: DeviceConfig) -> Iterator[str]:
    when = "more training brings no gain"
    if config.privacy.is_on:
        when = "the privacy budget is spent at half of them"
    text = f"When all {len(study.sites)} sites have met and {when}"
    if (minutes := config.stop.minutes) is not None:
        unit = "minute" if minutes == 1 else "minutes"
        text += f", or {minutes:g} {unit} after the first site has started"
    yield f"{text}. Every site then has the same model, and a report."
    yield "A person at any site can end it sooner for all, with `p2pfl finish`."
    if config.stop.wait_minutes < (usual := StopConfig().wait_minutes):
        yield (
            f"An absent site is awaited for {usual:g} minutes. Your --wait-minutes only shortens "
            "how long this site passes the result on."
        )
    if config.privacy.is_on:
        planned = study_hours(minutes)
        yield f"The private steps are spread over {60 * planned:g} min."
        if config.privacy.hours != planned:
            yield "Your privacy.hours holds only while all other sites keep that pace too."
    yield "If a site is missing by then, the report says that the result is partial."
