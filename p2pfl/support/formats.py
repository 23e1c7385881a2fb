"""The version that every stored file carries, and the refusal of a file from a later p2pfl."""

from __future__ import annotations

from p2pfl.errors import ConfigError


def check_format(found: object, newest: int, what: object) -> None:
    """Check the `format` of a file.

    Args:
        found: its value; None in a file from before it had one.
        newest: the highest that this p2pfl reads; it reads all earlier ones too.
        what: names the file.

    Raises:
        ConfigError: it is higher, or not a version at all.
    """
    if found is None:
        return
    if type(found) is not int or found < 1:
        raise ConfigError(f"{what}: 'format' is {found!r:.40}, expected 1 to {newest}")
    if found > newest:
        raise ConfigError(
            f"{what} has format {found}, and this p2pfl reads up to {newest}; upgrade p2pfl"
        )
