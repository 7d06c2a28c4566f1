"""What is particular to etcd among the options: the directory of a run, and the URL form."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from rallypoint.impl.core.options import OPTION_TABLE, Options, options_table, parse_options, parse_text, redacted
from rallypoint.impl.transport.etcd_address import parse_endpoints
from rallypoint.impl.transport.etcd_keys import checked_key, joined_key, key_segment
from rallypoint.impl.transport.pytorch_errors import also, python_etcd_errors

if TYPE_CHECKING:
    from torch.distributed.elastic.rendezvous import RendezvousParameters

URL_FORM = "etcd://[USER:PASSWORD@]HOST[:PORT][,HOST[:PORT]...]/JOB?min_workers=1&max_workers=3"


def prefix_of(name: str, value: object) -> str:
    """Parse an option that names an etcd directory, with or without slashes at its ends (defect L-H)."""
    text = parse_text(name, value)
    try:
        return checked_key(joined_key(text))
    except ValueError:
        error = ValueError(f"{name}={redacted(text)!r}: not a usable etcd key")
        raise also(error, *python_etcd_errors("EtcdRootReadOnly", "EtcdNotFile")) from None


OPTIONS = {name: option for name, option in OPTION_TABLE.items() if "etcd" in option.backends}
"""The options of ``rallypoint-etcd``, which include those of ``rallypoint-etcd3``."""

TTLS = tuple(name for name in OPTIONS if name.endswith("_ttl"))


def parse_etcd_options(config: Mapping[str, Any], backend: str = "etcd") -> Options:
    """Parse the options as ``parse_options`` does, and check that the prefix can be a key of etcd."""
    options = parse_options(config, backend)
    return replace(options, etcd_prefix=prefix_of("etcd_prefix", options.etcd_prefix))


def settings_of(config: Mapping[str, Any]) -> dict[str, Any]:
    """Parse the options of an etcd handler.

    Args:
        config: The given options by name, as text or as values.

    Returns:
        The value or the default of each of ``OPTIONS``.

    Raises:
        ValueError: An option is unknown or unusable.
    """
    options = parse_etcd_options(config)
    return {name: getattr(options, name) for name in OPTIONS}


def directory_of(prefix: str, run_id: str) -> str:
    """Return the directory in which a run has its keys in etcd."""
    return joined_key(prefix_of("prefix", prefix), f"run_{key_segment(run_id)}")


def rendezvous_parameters(url: str) -> RendezvousParameters:
    """Parse a URL such as ``etcd://HOST:PORT/JOB?min_workers=1&max_workers=3``.

    Args:
        url: Its query may also have ``local_addr`` and any option, and ``max_workers`` defaults to ``min_workers``.
            Separate endpoints by commas, put IPv6 addresses in brackets, and write special characters as ``%XX``, also
            in a user's name and password.

    Returns:
        PyTorch's parameters for a handler.

    Raises:
        ValueError: The URL has another form. The message never contains the password.
    """
    scheme, _, rest = url.partition("://")
    place, _, tail = rest.partition("/")
    path, _, query = tail.partition("?")
    user, at, hosts = place.rpartition("@")
    if scheme != "etcd" or "#" in rest or any(letter.isspace() for letter in rest):
        raise ValueError(f"not of the form {URL_FORM}; a # or blank in a name is written as %23 or %20")
    try:
        if "@" in path:
            raise ValueError("a @ in a name, or a / in a password, is written as %40 or %2F")
        if not parse_endpoints(hosts):
            raise ValueError("no endpoint is named")
        config = _query(query)
        if at:
            config |= _user(user, config)
        run_id = _decoded(path.strip("/"))
        lowest = _count(config, "min_workers", None)
        highest = _count(config, "max_workers", lowest)
        if not run_id:
            raise ValueError("no job is named")
        if highest < lowest:
            raise ValueError(f"min_workers={lowest} is above max_workers={highest}")
        local_addr = config.pop("local_addr", None)
        settings_of(config)
    except ValueError as error:
        raise ValueError(f"{error}; the form is {URL_FORM}") from error
    from torch.distributed.elastic.rendezvous import RendezvousParameters

    return RendezvousParameters("etcd", hosts, run_id, lowest, highest, local_addr, **config)


def _decoded(text: str) -> str:
    if re.search("%(?![0-9A-Fa-f]{2})", text):
        raise ValueError("a % must be followed by two hexadecimal digits")
    try:
        return unquote(text, errors="strict")
    except UnicodeDecodeError as error:
        raise ValueError("what is written as %XX is no UTF-8") from error


def _query(query: str) -> dict[str, str]:
    config: dict[str, str] = {}
    for part in filter(None, query.split("&")):
        name, _, value = part.partition("=")
        name = _decoded(name)
        if not value or name in config:
            raise ValueError(f"option {redacted(name)!r} has {'two values' if name in config else 'no value'}")
        config[name] = _decoded(value)
    return config


def _user(user: str, config: Mapping[str, str]) -> dict[str, str]:
    name, colon, password = (_decoded(part) if part != ":" else part for part in user.partition(":"))
    found = {"username": name} | ({"password": password} if colon else {})
    if twice := sorted(set(found) & set(config)):
        raise ValueError(f"{' and '.join(twice)} given twice, before the host and as an option")
    if not all(found.values()):
        raise ValueError("before an @ stand a user and a password, USER:PASSWORD")
    return found


def _count(config: dict[str, str], name: str, default: int | None) -> int:
    text = config.pop(name, None)
    if text is None and default is not None:
        return default
    if text is None or not re.fullmatch("[1-9][0-9]{0,8}", text):
        raise ValueError(
            f"{name} is {'missing' if text is None else repr(redacted(text))}: it must be a number from 1 on"
        )
    return int(text)


if __name__ == "__main__":
    print(options_table())
