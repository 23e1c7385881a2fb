"""The documented commands, options, keys and Python names of a release, one to a line.

    command cert issue              option node --swarm        switch node --page
    choice node --codec int8        key Scenario node.gossip.codec
    name p2pfl.ports.Learner.step   call p2pfl.loop.join(model, *, swarm=)

At a release, replace the list: `python tests/compat/surface.py . > tests/compat/X.Y/surface.txt`.
"""

import importlib
import inspect
import pkgutil
import re
import sys
import typing
from inspect import Parameter
from pathlib import Path

import click
from pydantic import BaseModel

from p2pfl.cli import cli
from p2pfl.config import DeviceConfig
from p2pfl.config.configuring import from_mapping, put
from p2pfl.errors import ConfigError
from p2pfl.scenario.spec import Scenario

MODELS = {"DeviceConfig": DeviceConfig, "Scenario": Scenario}
TEXTS = (
    "README.md",
    "SECURITY.md",
    "docs/**/*.md",
    "examples/*.py",
    "scenarios/*.py",
    "p2pfl/**/templates/*.py",
)
BREAKS = AssertionError, AttributeError, ImportError, TypeError, ValueError, click.UsageError
COMPONENTS = re.compile(
    r".*\.Node\.(keeper|lockstep|mode|peering|puller|recorder|restoring|sealer|throttle|trainer)$"
)
"""The manual calls these internal."""


def command_lines(command=cli, path=()):
    if path:
        yield " ".join(["command", *path])
    for option in command.params:
        if isinstance(option, click.Option) and not option.hidden:
            for flag in option.opts + option.secondary_opts:
                yield " ".join(["switch" if option.is_flag else "option", *path, flag])
            for choice in getattr(option.type, "choices", ()):
                yield " ".join(["choice", *path, option.opts[0], choice])
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if not (inner := command.get_command(context, name)).hidden:
                yield from command_lines(inner, (*path, name))


def keys(model):
    for name, field in model.model_fields.items():
        key = field.alias or name
        yield key
        if typing.get_origin(field.annotation) is tuple:
            key += "[]"
        for inner in (field.annotation, *typing.get_args(field.annotation)):
            if inspect.isclass(inner) and issubclass(inner, BaseModel):
                yield from (f"{key}.{below}" for below in keys(inner))


def documented_names(root):
    text = "\n".join(file.read_text("utf-8") for glob in TEXTS for file in root.glob(glob))
    names = {f"p2pfl.{name}" for name in importlib.import_module("p2pfl").__all__}
    for module, listed in re.findall(r"from (p2pfl[\w.]*) import (\([^)]*|[\w, ]+)", text):
        names |= {f"{module}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", listed)}
    for path, options in re.findall(r"^::: (\S+)\n((?: .*\n)*)", text, re.MULTILINE):
        names.add(path)
        if chosen := re.search(r"members: \[(.*)]", options):
            members = re.findall(r"\w+", chosen[1])
        else:
            members = defined_in(path)
        names |= {f"{path}.{name}" for name in members if not name.startswith("_")}
    return sorted(names)


def defined_in(path):
    """The classes and functions of a module; of a package, also those that it exports."""
    found = pkgutil.resolve_name(path)
    exported = getattr(found, "__all__", ())
    for name, value in vars(found).items():
        home = getattr(value, "__module__", "")
        if home == path or (name in exported and home.startswith(f"{path}.")):
            yield name


def members_of(cls):
    """With those that it inherits from classes of p2pfl."""
    ours = [one for one in cls.__mro__ if one is cls or one.__module__.startswith("p2pfl.")]
    return sorted({name for one in ours for name in (*vars(one), *inspect.get_annotations(one))})


def python_lines(root):
    for name in documented_names(root):
        found = pkgutil.resolve_name(name)
        yield python_line(name, found)
        if inspect.isclass(found):
            for member in members_of(found):
                if not (member.startswith(("_", "model_")) or COMPONENTS.match(f"{name}.{member}")):
                    yield python_line(f"{name}.{member}", getattr(found, member, None))


def python_line(name, found):
    if typing.get_origin(found):  # only some releases of Python give a type alias a signature
        return f"name {name}"
    is_model = inspect.isclass(found) and issubclass(found, BaseModel)
    try:
        given = inspect.signature(found).parameters.values()
    except TypeError, ValueError:
        return f"name {name}"
    if is_model or getattr(found, "_is_protocol", False) or hasattr(found, "__members__"):
        return f"name {name}"
    bare = [
        one.replace(annotation=one.empty, default=one.empty if one.default is one.empty else ...)
        for one in given
    ]
    return f"call {name}{inspect.Signature(bare)}".replace("=Ellipsis", "=")


def listed(root):
    yield from command_lines()
    for name, model in MODELS.items():
        yield from (f"key {name} {key}" for key in dict.fromkeys(keys(model)))
    yield from python_lines(root)


def problem(line):
    """Why a line of the list does not hold for the p2pfl that is imported; None if it does."""
    kind, _, rest = line.partition(" ")
    check = {"key": check_key, "name": check_name, "call": check_call}.get(kind)
    try:
        if check:
            check(rest)
        else:
            check_command(kind, rest.split())
    except BREAKS as error:
        return f"{line}: {error}"
    return None


def check_command(kind, words):
    command = cli
    while words and not words[0].startswith("-"):
        command = command.get_command(click.Context(command), words.pop(0))
        assert command is not None, "no such command"
    if words:
        options = [one for one in command.params if words[0] in one.opts + one.secondary_opts]
        assert options, "no such option"
        assert options[-1].is_flag == (kind == "switch"), "it takes other values"
        if kind == "choice":
            options[-1].type.convert(words[1], options[-1], None)


def check_key(text):
    model, key = text.split()
    value = {}
    for part in reversed(key.split("[].")):
        table = {}
        put(table, part, value)
        value = [table]
    try:
        from_mapping(value[0], MODELS[model])
    except ConfigError as error:
        refusal = str(error)
    else:
        return
    assert "unknown key" not in refusal, refusal


def check_name(name):
    owner, _, member = name.rpartition(".")
    classes = getattr(pkgutil.resolve_name(owner), "__mro__", ())
    if not any(member in inspect.get_annotations(one) for one in classes):
        pkgutil.resolve_name(name)


def check_call(text):
    """Bind the shortest and the longest call of the release, by position and by keyword."""
    name, _, given = text.removesuffix(")").partition("(")
    found = pkgutil.resolve_name(name)
    assert not typing.get_origin(found), "a type alias must be listed as a name"
    signature = inspect.signature(found)
    old = list(parse_parameters(given))
    for call in (old, [one for one in old if one.default is one.empty]):
        for last in (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD):
            placed = [one.name for one in call if one.kind <= last]
            named = {one.name: one.name for one in call if one.kind > last}
            bound = signature.bind(*placed, **named).arguments
            assert all(bound.get(one.name, one.name) == one.name for one in call), "order changed"


def parse_parameters(text):
    words = text.split(", ") if text else []
    kind = Parameter.POSITIONAL_ONLY if "/" in words else Parameter.POSITIONAL_OR_KEYWORD
    for word in words:
        if word == "/":
            kind = Parameter.POSITIONAL_OR_KEYWORD
        elif word.startswith("*"):
            kind = Parameter.KEYWORD_ONLY
        else:
            default = ... if word.endswith("=") else Parameter.empty
            yield Parameter(word.removesuffix("="), kind, default=default)


if __name__ == "__main__":
    sys.stdout.writelines(f"{line}\n" for line in listed(Path(sys.argv[1])))
