"""The transport connects to etcd with TLS, and with a user and a password."""

from __future__ import annotations

import logging
import time
from pathlib import Path

import etcd
import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from rallypoint.impl.etcd.client import EtcdV2
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd.store import (
    Done,
    Get,
    Put,
)


def soon(seconds: float = 10.0) -> float:
    return time.monotonic() + seconds


@pytest.mark.covers("R84")
def test_a_client_connects_over_tls_with_its_certificate(tls_etcd: EtcdServer) -> None:
    client = tls_etcd.get_client()
    assert client.write("/a", "1").value == "1"
    v2 = EtcdV2(EtcdHttp.of_client(client), "/r")
    v2.check(soon())
    assert v2.perform(Put("/k", "v"), soon()) == Done("v")


@pytest.mark.covers("R83")
@pytest.mark.parametrize(
    "files",
    [
        {},
        {"cert": "cert.pem", "key": "key.pem"},
        {"ca_cert": "other.pem", "cert": "cert.pem", "key": "key.pem"},
        {"ca_cert": "ca.pem"},
    ],
    ids=["nothing", "no-ca", "wrong-ca", "no-certificate"],
)
def test_a_certificate_that_cannot_be_verified_is_refused(
    tls_etcd: EtcdServer, tls_files: Path, files: dict[str, str]
) -> None:
    paths = {name: str(tls_files / file) for name, file in files.items()}
    v2 = EtcdV2(EtcdHttp(Access((("127.0.0.1", tls_etcd.get_port()),), "https", **paths)), "/r")
    with pytest.raises((UnusableError, EtcdUnavailable)) as caught:
        v2.check(soon())
    assert isinstance(caught.value, UnusableError), caught.value
    assert "TLS" in str(caught.value)


@pytest.mark.covers("R83")
def test_without_a_ca_file_the_authorities_of_the_system_are_used(
    tls_etcd: EtcdServer, tls_files: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    access = Access(
        (("localhost", tls_etcd.get_port()),),
        "https",
        cert=str(tls_files / "cert.pem"),
        key=str(tls_files / "key.pem"),
    )
    monkeypatch.setenv("SSL_CERT_FILE", str(tls_files / "ca.pem"))
    EtcdV2(EtcdHttp(access), "/r").check(soon())
    monkeypatch.setenv("SSL_CERT_FILE", str(tls_files / "other.pem"))
    with pytest.raises(UnusableError, match="TLS"):
        EtcdV2(EtcdHttp(access), "/r").check(soon())


def test_http_to_a_tls_port_and_https_to_a_plain_port_are_errors(tls_etcd: EtcdServer, etcd_server: EtcdServer) -> None:
    with pytest.raises((UnusableError, EtcdUnavailable)):
        EtcdV2(EtcdHttp(Access((("127.0.0.1", tls_etcd.get_port()),))), "/r").check(soon())
    with pytest.raises((UnusableError, EtcdUnavailable), match="TLS"):  # etcd may reset a connection it cannot read
        EtcdV2(EtcdHttp(Access((("127.0.0.1", etcd_server.get_port()),), "https")), "/r").check(soon())


def test_a_missing_certificate_file_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(UnusableError, match=r"cannot read a certificate file.*nothing\.pem"):
        EtcdHttp(Access((("h", 1),), "https", ca_cert=str(tmp_path / "nothing.pem")))


def test_a_key_with_a_pass_phrase_is_refused_and_not_asked_for(tls_files: Path, tmp_path: Path) -> None:
    """Nobody would be at the terminal to answer the prompt."""
    key = load_pem_private_key((tls_files / "key.pem").read_bytes(), None)
    locked = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret"))
    (tmp_path / "locked.pem").write_bytes(locked)
    files = {"cert": str(tls_files / "cert.pem"), "key": str(tmp_path / "locked.pem")}
    with pytest.raises(UnusableError, match=r"has a pass phrase .*locked\.pem\): write it without one: openssl pkey"):
        EtcdHttp(Access((("h", 1),), "https", **files))


@pytest.mark.covers("R84")
def test_a_user_is_admitted_only_with_the_right_password(
    own_etcd: EtcdServer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    client, secret = own_etcd.get_client(), "hunter2-hunter2"
    client.api_execute_json("/v2/auth/users/root", "PUT", params={"user": "root", "password": secret})
    client.api_execute_json("/v2/auth/enable", "PUT", params={})
    no_guest = {"role": "guest", "revoke": {"kv": {"read": ["/*"], "write": ["/*"]}}}
    address = (("127.0.0.1", own_etcd.get_port()),)
    root = EtcdHttp(Access(address, username="root", password=secret))
    client = etcd.Client("127.0.0.1", own_etcd.get_port(), username="root", password=secret)
    client.api_execute_json("/v2/auth/roles/guest", "PUT", params=no_guest)
    assert EtcdV2(root, "/r").perform(Put("/k", "v"), soon()) == Done("v")
    assert EtcdV2(EtcdHttp.of_client(client), "/r").perform(Get("/k"), soon()) == Done("v")
    for user, password in ((None, None), ("root", secret + "?")):
        access = Access(address, username=user, password=password)
        assert secret not in repr(access)
        with pytest.raises(UnusableError, match="etcd refused the user") as caught:
            EtcdV2(EtcdHttp(access), "/r").check(soon())
        assert secret not in str(caught.value)
    assert secret not in caplog.text
