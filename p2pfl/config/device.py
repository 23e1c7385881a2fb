"""What a node on a real device adds to `NodeConfig`: task, network, credentials and storage."""

from __future__ import annotations

import re
from typing import Any, Literal

from pydantic import (
    ConfigDict,
    Field,
    field_validator,
    model_validator,
)

from p2pfl.config.base import Count, Frozen, NonNegative, Positive
from p2pfl.config.node import NodeConfig
from p2pfl.config.paths import UserPath, check_not_misplaced

MEDIA_KEYS = ("image_folder", "image_model", "text_model", "backbones", "embedding_cache")
"""The keys of a `TableConfig` that concern images and texts alone."""


class TableConfig(Frozen):
    """How to learn from a table, when the task is a table's file or a folder of images."""

    model_config = ConfigDict(coerce_numbers_to_str=True)

    label: str | None = Field(None, min_length=1, description="the table's column to predict")
    negative: tuple[str, ...] = Field(
        (), description="values of the label that count as negative; all others count as positive"
    )
    ignore: tuple[str, ...] = Field((), description="columns to leave out")
    group: str | None = Field(
        None,
        description="column, such as a patient's id, whose rows are held out together and whose "
        "values stay here; by default an identifier that repeats, and none if empty",
    )
    missing: tuple[str, ...] = Field(
        (), description="further spellings of a missing value: -9 in all columns, chol=0 in one"
    )
    not_missing: tuple[str, ...] = Field(
        (), description="usual spellings of a missing value that are values: NA, or region=NA"
    )
    kind: tuple[str, ...] = Field(
        (),
        description="what a column holds, as in zip=category: number, category, date, image or "
        "text; for the label it chooses between regression and classes",
    )
    decimal: Literal[".", ","] | None = Field(
        None, description="the decimal mark, where 1.234 can be read in two ways"
    )
    dates: Literal["dmy", "mdy", "ymd"] | None = Field(
        None, description="the order of day, month and year, where 01/02/2024 leaves it open"
    )
    encoding: str | None = Field(
        None, description="the code page of a text file that is not Unicode; by default a guess"
    )
    sheet: str | None = Field(None, description="the sheet of a workbook, by name")
    image_folder: UserPath | None = Field(
        None,
        description="folder of the images that a table names; by default that of the table",
    )
    layout: str | None = Field(
        None,
        min_length=1,
        description="what each level of a folder is, as in split/patient/class: split, class, "
        "patient or other; by default the top folders are the classes, unless that is in doubt",
    )
    image_model: str | None = Field(
        None,
        min_length=1,
        description="the backbone for images, by its hub name or folder; by default "
        "facebook/dinov2-small",
    )
    text_model: str | None = Field(
        None,
        min_length=1,
        description="the backbone for texts, by its hub name or folder, or hashed; by default a "
        "multilingual MiniLM, and hashed without the extra `media`",
    )
    backbones: UserPath | None = Field(
        None, description="folder from `p2pfl backbones`, in place of a download"
    )
    embedding_cache: UserPath | None = Field(
        None,
        description="folder in which embeddings are kept; by default in the state directory",
    )
    spec: UserPath | None = Field(
        None,
        description="file from `p2pfl spec` that pins the preprocessing; without it the sites "
        "agree on one by themselves",
    )
    outline: UserPath | None = Field(
        None,
        description="spec file of which only the label, the classes and the columns count; "
        "`p2pfl join` writes it from the study",
    )
    holdout: float | None = Field(
        None,
        ge=0,
        le=0.5,
        description="share of the rows that is kept out of training, to score the model; by "
        "default a fifth, and less of a large table",
    )
    subgroup: tuple[str, ...] = Field(
        (), description="columns, such as sex, for each of whose groups `p2pfl report` gives scores"
    )
    share_stats: bool = Field(
        True, description="publish statistics of a table's columns, or a task's rows by class"
    )

    @field_validator(
        "negative", "ignore", "missing", "not_missing", "kind", "subgroup", mode="before"
    )
    @classmethod
    def _as_list(cls, value: object) -> object:
        return (value,) if isinstance(value, str | int | float) else value

    @field_validator("spec", "outline", "layout", *MEDIA_KEYS, mode="before")
    @classmethod
    def _emptied(cls, value: object) -> object:
        """TOML has no None with which to take back an option of the last start."""
        return None if value == [] else value

    @field_validator("group", mode="before")
    @classmethod
    def _ungrouped(cls, value: object) -> object:
        return "" if value == [] else value


NO_TASK = "(no data)"
"""The task of a member without data."""


class DeviceConfig(NodeConfig):
    """A node on a real device: what `p2pfl node` takes, as options or from a TOML file."""

    task: UserPath = Field(description="built-in name, or path of a table or task file")
    no_data: bool = Field(
        False,
        description="be a member without data, which needs no task: it mixes and keeps the model "
        "for sites that cannot reach each other, and never trains",
    )
    table: TableConfig = TableConfig()
    bind: str = Field(
        "",
        description="address to listen on; empty means those of the chosen interfaces, or else "
        "all, IPv4 and IPv6",
    )
    port: int = Field(0, ge=0, le=65_535, description="port to listen on; 0 takes any free one")
    advertise: str | None = Field(
        None,
        description="HOST:PORT at which others reach this node, where it is not what it listens "
        "on: a forwarded port, a public name",
    )
    peers: tuple[str, ...] = Field((), description="HOST:PORT of nodes that mDNS cannot find")
    mdns: bool = Field(True, description="find peers, and be found, by multicast DNS")
    interfaces: tuple[str, ...] = Field(
        (),
        description="network interfaces or addresses to listen on, beside loopback, and for mDNS; "
        "empty means listening on all, and mDNS on the real ones",
    )
    open: bool | None = Field(
        None,
        description="let anybody on the network read and join the swarm, without a key; by default "
        "it is closed, and a state directory that has run open must be told which of the two",
    )
    key_file: UserPath | None = Field(
        None,
        description="file with the swarm's key, as for a fleet; without it, the node makes one",
    )
    cert: UserPath | None = Field(
        None,
        description="this node's certificate in a strict swarm, from `p2pfl cert issue`",
    )
    swarm_cert: UserPath | None = Field(
        None,
        description="the strict swarm's swarm.crt; `cert` must be issued under it",
    )
    roster: UserPath | None = Field(
        None,
        description="file that lists the sites of secure sums; the node then gossips nothing, and "
        "answers only the questions that all of them approve",
    )
    approve_all: bool = Field(
        False, description="approve each question of the roster, unless it has a warning"
    )
    change_protection: bool = Field(
        False,
        description="allow this start to drop or replace the key, certificate, epsilon, roster, "
        "denials, addresses or limits that the state directory had; give it once",
    )
    deny: tuple[str, ...] = Field(
        (), description="nodes that this node refuses: an id, or a known member's name or short id"
    )
    deny_list: UserPath | None = Field(
        None,
        description="file of refused node ids or of revocations (`p2pfl cert revoke`); reloaded "
        "when it changes",
    )
    state_dir: UserPath | None = Field(
        None, description="directory for key, identity, checkpoints and journal"
    )
    kept_models_bytes: NonNegative | None = Field(
        None,
        description="disk space for the sealed and other kept models (`p2pfl models`); by "
        "default 1e9, or room for three models. 0 keeps none, not in memory either",
    )
    page: bool = Field(
        True,
        description="serve the web page at the node's port; JSON and metrics are served either way",
    )
    tensorboard: UserPath | None = Field(
        None, description="directory for TensorBoard scalars of this node"
    )
    shard: str | None = Field(
        None, description="I/N: train on the I-th of N parts of the data, as in 1/3"
    )
    partition: str = Field(
        "iid",
        description="how those parts are drawn: iid, dirichlet:ALPHA, classes:K, quantity:ALPHA, "
        "shift:SIGMA, drawn:ALPHA or owners; with :min=N samples at least",
    )
    data_seed: int = Field(
        0, ge=0, description="seed of the partition and of a task's loading, equal on all nodes"
    )
    seed: int | None = Field(
        None, ge=0, description="seed of batch order and peer selection; random if not given"
    )
    threads: Count = Field(1, description="processor threads that training may use")
    device: str = Field(
        "auto",
        description="where a torch model trains: auto (an accelerator if there is one), cpu, cuda, "
        "cuda:N, mps or xpu",
    )
    precision: Literal["float32", "bfloat16", "float16"] = Field(
        "float32", description="mixed precision for training a torch model; weights stay float32"
    )
    check_memory: bool = Field(
        True, description="refuse to start if the node's estimated memory does not fit"
    )
    nice: int = Field(
        0,
        ge=-20,
        le=19,
        description="process niceness: 0 is normal, 19 the lowest priority; below 0 needs root",
    )
    learning_rate: Positive | None = Field(
        None, description="learning rate in place of the task's, unless its optimizer() sets one"
    )
    batch_size: Count | None = Field(
        None, description="samples per local step, in place of the task's"
    )
    step_s: Positive | None = Field(
        None,
        description="minimum duration of a local step, to emulate a slower device",
    )

    @model_validator(mode="before")
    @classmethod
    def _needs_no_task(cls, values: Any) -> Any:
        is_without_data = isinstance(values, dict) and (
            values.get("no_data") or values.get("roster")
        )
        return {"task": NO_TASK} | values if is_without_data else values

    @field_validator("state_dir", mode="before")
    @classmethod
    def _is_where_it_is_meant(cls, given: object) -> object:
        check_not_misplaced(given)
        return None if given == "" else given

    @field_validator("device")
    @classmethod
    def _is_device(cls, name: str) -> str:
        if not re.fullmatch(r"auto|cpu|mps|(cuda|xpu)(:[1-9]?[0-9])?", name):
            raise ValueError("must be auto, cpu, cuda, cuda:N, mps or xpu")
        return name

    @model_validator(mode="after")
    def _of_one_swarm(self) -> DeviceConfig:
        if self.key_file is not None and self.cert is not None:
            raise ValueError(
                "key_file and cert exclude each other: members of a strict swarm have no key"
            )
        if self.swarm_cert is not None and self.cert is None:
            raise ValueError("swarm_cert does nothing without cert, what `p2pfl cert issue` made")
        if self.privacy.directory and not (self.privacy.is_on or self.roster):
            raise ValueError("nothing is protected without epsilon; add it, as in epsilon = 3")
        if self.approve_all and self.roster is None:
            raise ValueError("approve_all does nothing without a roster; add --roster FILE")
        if self.stop.members and self.kept_models_bytes == 0:
            raise ValueError("--members keeps a sealed model, so kept_models_bytes cannot be 0")
        return self

    @property
    def shares_stats(self) -> bool:
        """Whether figures of this node's data are published."""
        return self.table.share_stats
