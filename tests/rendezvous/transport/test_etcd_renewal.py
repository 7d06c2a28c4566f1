"""Certificates whose files are replaced under a running client."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest
import trustme

from rallypoint.impl.etcd_rendezvous_backend import EtcdRendezvousBackend
from rallypoint.impl.etcd_server import EtcdServer, ServerTls
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import EtcdHttp

NAMES = ("ca.pem", "cert.pem", "key.pem")
AUTHORITY, STRANGER = trustme.CA(), trustme.CA()


def issue(issuer=AUTHORITY, trusted=AUTHORITY):
    """Return the content of each file."""
    certificate = issuer.issue_cert("localhost", "127.0.0.1")
    chain = b"".join(part.bytes() for part in certificate.cert_chain_pems)
    return dict(zip(NAMES, (trusted.cert_pem.bytes(), chain, certificate.private_key_pem.bytes()), strict=True))


def write(folder, files):
    folder.mkdir(exist_ok=True)
    for name, content in files.items():
        (folder / name).write_bytes(content)


@pytest.fixture(scope="module", params=["v2", pytest.param("v3", marks=pytest.mark.v3)])
def connect(request, tmp_path_factory):
    """Makes a client that has worked once, with the files in a folder."""
    folder = tmp_path_factory.mktemp("server")
    write(folder, issue())
    authority, cert, key = (str(folder / name) for name in NAMES)
    with EtcdServer(enable_v2=request.param == "v2", tls=ServerTls(cert, key, authority, True)) as server:

        def connect(folder):
            access = Access((("127.0.0.1", server.get_port()),), "https", *(str(folder / name) for name in NAMES))
            client = (EtcdHttp if request.param == "v2" else Etcd3Http)(access)
            reconnect(client)
            return client

        yield connect


def reconnect(client):
    client.close()
    client.check("/key", time.monotonic() + 30)


def test_the_files_are_followed_through_the_links_of_kubernetes(connect, tmp_path, monkeypatch):
    def mount(version, files):
        write(tmp_path / version, files)
        (tmp_path / "..new").symlink_to(version)
        os.replace(tmp_path / "..new", tmp_path / "..data")

    mount("..1", issue())
    for name in NAMES:
        (tmp_path / name).symlink_to(f"..data/{name}")
    monkeypatch.chdir(tmp_path)
    client = connect(Path())
    monkeypatch.chdir("..1")
    mount("..2", issue(trusted=STRANGER))
    client.check("/key", time.monotonic() + 30)  # The open connection stays.
    with pytest.raises(EtcdUnavailable, match="certificate verify failed"):
        reconnect(client)
    mount("..3", issue(issuer=STRANGER))
    with pytest.raises(EtcdUnavailable):
        reconnect(client)
    mount("..4", issue())
    reconnect(client)


@pytest.mark.ci
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("length", [None, 0, 100], ids=["missing", "empty", "half"])
def test_the_last_usable_files_stand_in_for_a_broken_one(connect, tmp_path, caplog, name, length):
    write(tmp_path, files := issue())
    client = connect(tmp_path)
    if length is None:
        (tmp_path / name).unlink()
    else:
        write(tmp_path, {name: files[name][:length]})
    reconnect(client)
    reconnect(client)
    assert [record.levelname for record in caplog.records if record.module == "credentials"] == ["WARNING"]


def test_a_certificate_is_used_once_its_key_is_there(connect, tmp_path):
    write(tmp_path, issue())
    client, refused = connect(tmp_path), issue(issuer=STRANGER)
    write(tmp_path, {"cert.pem": refused["cert.pem"]})
    reconnect(client)
    write(tmp_path, {"key.pem": refused["key.pem"]})
    with pytest.raises(EtcdUnavailable):
        reconnect(client)


def test_a_store_waits_for_the_rest_of_a_chain(connect, tmp_path, prefix):
    """A chain that is cut after a certificate looks complete."""
    write(tmp_path, files := issue(issuer=AUTHORITY.create_child_ca()))
    client = connect(tmp_path)
    write(tmp_path, {"cert.pem": files["cert.pem"][: files["cert.pem"].rindex(b"-----BEGIN")]})
    client.close()
    with ThreadPoolExecutor() as pool:
        adder = pool.submit(EtcdStore(client, prefix, timedelta(seconds=60)).add, "steps", 1)
        while client.turn < 2 and not adder.done():
            time.sleep(0.01)
        assert not adder.done()
        write(tmp_path, files)
        assert adder.result() == 1


def test_the_files_of_an_etcd_client_are_read_again(tmp_path):
    write(tmp_path, issue())
    authority, cert, key = (str(tmp_path / name) for name in NAMES)
    with EtcdServer(tls=ServerTls(cert, key, authority, verify_clients=True)) as server:
        backend, store = EtcdRendezvousBackend(server.get_client(), "job"), EtcdStore(server.get_client(), "/store")
        server.stop()
        write(tmp_path, issue(STRANGER, STRANGER))
        server.start()
        assert backend.get_state() is None
        assert store.add("steps", 1) == 1


def test_the_authorities_of_the_system_are_read_again(connect, tmp_path, monkeypatch):
    write(tmp_path, issue())
    known = connect(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    write(tmp_path, {"ca.pem": STRANGER.cert_pem.bytes()})
    client = type(known)(Access(known.access.endpoints, "https", None, known.access.cert, known.access.key))
    write(tmp_path, {"ca.pem": AUTHORITY.cert_pem.bytes()})
    reconnect(client)
