"""Any name can be a part of an etcd key."""

from __future__ import annotations

import time

import pytest

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.impl.transport.etcd_keys import joined_key, key_segment


def soon(seconds: float = 10.0) -> float:
    return time.monotonic() + seconds


@pytest.mark.parametrize("name", ["job", "job-1.2_3", "a b", "é", "a+b", "..a"])
def test_plain_names_stand_for_themselves(name: str) -> None:
    assert key_segment(name) == name


@pytest.mark.covers("B-E", "B-G")
def test_each_name_becomes_one_distinct_segment_of_a_key(etcd_server: EtcdServer, http: EtcdHttp, prefix: str) -> None:
    names = [
        "job?1",
        "job?2",
        "job#3",
        "job",
        "..",
        ".",
        "../other",
        "a/b",
        "a//b",
        "a",
        "/a",
        "a/",
        "%2E%2E",
        "%",
        "\n",
    ]
    keys = [joined_key(prefix, key_segment(name)) for name in names]
    assert len(set(keys)) == len(names)
    for number, key in enumerate(keys):
        http.call("PUT", key, {"value": str(number)}, soon())
    children = sorted(etcd_server.get_client().read(prefix).children, key=lambda node: int(node.value))
    assert [child.key for child in children] == keys


@pytest.mark.covers("L-H", "S-A")
def test_slashes_at_the_ends_do_not_matter() -> None:
    assert joined_key("a", "/b/", "//c") == joined_key("/a/b", "c") == "/a/b/c"
