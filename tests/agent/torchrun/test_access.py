"""Nodes log in to etcd with client certificates or passwords. A failure gives one clear error, and shows no secret."""

from __future__ import annotations

import base64
import json
import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest
import trustme
from torch.distributed import DistNetworkError
from torch.distributed.elastic.rendezvous import RendezvousConnectionError, RendezvousHandler, RendezvousParameters
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler
from whole_jobs import EACH_API_IN_CI, ON_ETCD

from rallypoint.cli.main import main
from rallypoint.impl.etcd3.client import EtcdV3
from rallypoint.impl.etcd_rendezvous import V2_UNPROTECTED_WARNING
from rallypoint.impl.etcd_rendezvous_backend import create_backend
from rallypoint.impl.etcd_server import EtcdServer, ServerTls
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.transport.etcd3_http import NO_TOKEN, Answer, Etcd3Http, Refusal, parse_reply
from rallypoint.impl.transport.etcd_access import access_to
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import EtcdHttp

PASSWORD = " correct horse b\u00e4ttery \u99ac "  # as etcd takes it: blanks count, and letters are UTF-8
WRONG = "incorrect-horse-battery"


def handler(backend: str, endpoint: str, run_id: str, **options: Any) -> RendezvousHandler:
    options = {"last_call_timeout": 1, **options}
    if backend == "rallypoint-etcd-v2":
        options["read_timeout"] = 10
    return get_rendezvous_handler(RendezvousParameters(backend, endpoint, run_id, 1, 1, "127.0.0.1", **options))


def meets(backend: str, endpoint: str, run_id: str, **options: Any) -> None:
    one = handler(backend, endpoint, run_id, **options)
    info = one.next_rendezvous()
    assert (info.rank, info.world_size) == (0, 1)
    assert info.bootstrap_store_info is not None
    assert info.bootstrap_store_info.master_addr == "127.0.0.1"
    info.store.set("key", "value")
    assert info.store.get("key") == b"value"
    assert one.shutdown()


def refusal(backend: str, endpoint: str, run_id: str, **options: Any) -> str:
    """Return the one line that the user sees."""
    with pytest.raises(RendezvousConnectionError) as caught:
        handler(backend, endpoint, run_id, join_timeout=3, **options)
    text = str(caught.value)
    assert "\n" not in text
    assert f":{endpoint.rpartition(':')[2]}" in text
    return text


@pytest.fixture(scope="module")
def expired(tls_files: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the CA of a certificate, and the certificate, which is expired."""
    directory = tmp_path_factory.mktemp("expired")
    authority = trustme.CA()
    yesterday = datetime.now(timezone.utc) - timedelta(days=1)
    certificate = authority.issue_cert(
        "localhost", "127.0.0.1", not_before=yesterday - timedelta(days=9), not_after=yesterday
    )
    authority.cert_pem.write_to_path(str(directory / "ca.pem"))
    certificate.private_key_pem.write_to_path(str(directory / "key.pem"))
    certificate.cert_chain_pems[0].write_to_path(str(directory / "cert.pem"))
    return directory


def tls_options(files: Path) -> dict[str, Any]:
    """Return the TLS options under the names that both backends know."""
    names = ("cacert", "ca.pem"), ("cert", "cert.pem"), ("key", "key.pem")
    return {"protocol": "https", **{option: str(files / name) for option, name in names}}


@pytest.mark.parametrize("backend", EACH_API_IN_CI)
@pytest.mark.ci
def test_the_error_says_what_is_wrong_with_a_certificate(
    backend: str, tls_etcd: EtcdServer, tls_files: Path, expired: Path, prefix: str
) -> None:
    good = tls_options(tls_files)

    def said(**change: Any) -> str:
        return refusal(backend, tls_etcd.get_endpoint(), prefix[6:], **{**good, **change})

    assert "certificate verify failed" in said(cacert=str(tls_files / "other.pem"))
    assert "certificate" in said(cert=None, key=None)
    assert "certificate" in said(cert=str(expired / "cert.pem"), key=str(expired / "key.pem"))


@pytest.mark.ci
@pytest.mark.parametrize("backend", EACH_API_IN_CI)
def test_the_error_says_that_the_servers_certificate_has_expired(backend: str, api: str, expired: Path) -> None:
    cert, key, authority = (str(expired / name) for name in ("cert.pem", "key.pem", "ca.pem"))
    with EtcdServer(enable_v2=api == "v2", tls=ServerTls(cert, key, authority)) as etcd:
        text = refusal(backend, etcd.get_endpoint(), "run", protocol="https", cacert=authority)
    assert "certificate has expired" in text


TREES = ("/torchelastic/", "/torch/")


def ask_v2(server: EtcdServer, method: str, path: str, body: dict[str, Any] | None = None) -> None:
    token = base64.b64encode(f"root:{PASSWORD}".encode()).decode()
    headers = {"Authorization": f"Basic {token}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    url = f"http://{server.get_endpoint()}/v2/auth/{path}"
    with urlopen(Request(url, data, headers, method=method), timeout=10):
        pass


def guard_v2(server: EtcdServer) -> None:
    """Let in root and the user ``worker`` (only below what PyTorch uses), and no guests."""
    ask = partial(ask_v2, server)
    trees = [f"{tree}*" for tree in TREES]
    ask("PUT", "users/root", {"user": "root", "password": PASSWORD})
    ask("PUT", "roles/agents", {"role": "agents", "permissions": {"kv": {"read": trees, "write": trees}}})
    ask("PUT", "users/worker", {"user": "worker", "password": PASSWORD, "roles": ["agents"]})
    ask("PUT", "enable")
    ask("DELETE", "roles/guest")


def ask_v3(server: EtcdServer, path: str, token: str = "", **body: Any) -> Any:
    headers = {"Accept": "application/json", **({"Authorization": token} if token else {})}
    url = f"http://{server.get_endpoint()}/v3/auth/{path}"
    with urlopen(Request(url, json.dumps(body).encode(), headers), timeout=10) as reply:
        return json.loads(reply.read())


def guard_v3(server: EtcdServer) -> None:
    """The same users and rights in the v3 API, which has its own."""
    for user, role in (("root", "root"), ("worker", "agents")):
        ask_v3(server, "user/add", name=user, password=PASSWORD)
        ask_v3(server, "role/add", name=role)
        ask_v3(server, "user/grant", user=user, role=role)
    for tree in TREES:
        key, range_end = (base64.b64encode(text.encode()).decode() for text in (tree, tree[:-1] + "0"))
        ask_v3(server, "role/grant", name="agents", perm={"permType": "READWRITE", "key": key, "range_end": range_end})
    ask_v3(server, "enable")


@pytest.fixture
def guarded_etcd(own_etcd: EtcdServer, api: str) -> EtcdServer:
    """An etcd that asks for a user."""
    (guard_v2 if api == "v2" else guard_v3)(own_etcd)
    return own_etcd


@pytest.mark.covers("R84")
@pytest.mark.ci
@pytest.mark.parametrize("backend", EACH_API_IN_CI)
def test_a_user_logs_in_with_a_password(
    backend: str, guarded_etcd: EtcdServer, prefix: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    meets(backend, guarded_etcd.get_endpoint(), prefix[6:], username="worker", password=PASSWORD)
    texts = [
        refusal(backend, guarded_etcd.get_endpoint(), prefix[6:]),
        refusal(backend, guarded_etcd.get_endpoint(), prefix[6:], username="worker", password=WRONG),
        refusal(backend, guarded_etcd.get_endpoint(), prefix[6:], username="nobody", password=PASSWORD),
    ]
    assert all("refused the user" in text for text in texts), texts
    assert secrets_in(caplog.text, *texts) == []


@pytest.mark.ci
@pytest.mark.parametrize("backend", EACH_API_IN_CI)
def test_a_password_is_read_from_a_file(backend: str, guarded_etcd: EtcdServer, prefix: str, tmp_path: Path) -> None:
    """torchrun logs its options, so a secret belongs in a file."""
    file = tmp_path / "password"
    file.write_text(PASSWORD + "\n", encoding="utf-8")
    endpoint, options = guarded_etcd.get_endpoint(), {"username": "worker", "password_file": str(file)}
    meets(backend, endpoint, prefix[6:], **options)
    with pytest.raises(ValueError, match="not both"):
        handler(backend, endpoint, prefix[6:], **options, password=PASSWORD)
    file.unlink()
    with pytest.raises(ValueError, match=r"password_file=.*: cannot be read"):
        handler(backend, endpoint, prefix[6:], **options)


def change_password(server: EtcdServer, api: str, password: str) -> None:
    if api == "v2":
        ask_v2(server, "PUT", "users/worker", {"user": "worker", "password": password})
    else:
        token = ask_v3(server, "authenticate", name="root", password=PASSWORD)["token"]
        ask_v3(server, "user/changepw", token, name="worker", password=password)


@pytest.fixture
def password_file(tmp_path: Path) -> Path:
    file = tmp_path / "password"
    file.write_text(PASSWORD, encoding="utf-8")
    return file


def store_of_worker(server: EtcdServer, api: str, password_file: Path, prefix: str = "/torch/store") -> EtcdStore:
    access = access_to(server.get_endpoint(), "http", {"username": "worker", "password_file": str(password_file)})
    return EtcdStore((EtcdHttp if api == "v2" else Etcd3Http)(access), prefix, timedelta(seconds=60))


ON_BOTH_APIS = pytest.mark.parametrize("version", ["v2", pytest.param("v3", marks=pytest.mark.v3)])


@pytest.mark.ci
@pytest.mark.parametrize("backend", EACH_API_IN_CI)
def test_a_node_goes_on_with_a_new_password(
    backend: str, api: str, guarded_etcd: EtcdServer, password_file: Path
) -> None:
    node = handler(backend, guarded_etcd.get_endpoint(), "job", username="worker", password_file=str(password_file))
    node.next_rendezvous()
    password_file.write_text("renewed")
    change_password(guarded_etcd, api, "renewed")
    assert node.num_nodes_waiting() == 0
    assert node.next_rendezvous().store.add("steps", 1) == 1
    assert node.shutdown()


@pytest.mark.ci
def test_the_backend_class_goes_on_with_a_new_password(guarded_etcd: EtcdServer, password_file: Path) -> None:
    user = {"username": "worker", "password_file": str(password_file)}
    backend, store = create_backend(RendezvousParameters("etcd-v2", guarded_etcd.get_endpoint(), "job", 1, 1, **user))
    password_file.write_text("renewed")
    change_password(guarded_etcd, "v2", "renewed")
    assert backend.set_state(b"state")[::2] == (b"state", True)
    assert store.add("steps", 1) == 1


@pytest.mark.ci
@ON_BOTH_APIS
def test_a_password_counts_only_once_etcd_accepts_it(
    version: str, guarded_etcd: EtcdServer, password_file: Path
) -> None:
    store = store_of_worker(guarded_etcd, version, password_file)
    for step, content in enumerate(("", "rene", "renewed", None), 1):
        if content is None:
            password_file.unlink()
        else:
            password_file.write_text(content)
        change_password(guarded_etcd, version, PASSWORD)  # This makes the token invalid.
        assert store.add("steps", 1) == step


@pytest.mark.ci
@ON_BOTH_APIS
def test_a_store_waits_for_the_password_file_after_the_password_changes_in_etcd(
    version: str, guarded_etcd: EtcdServer, password_file: Path
) -> None:
    store = store_of_worker(guarded_etcd, version, password_file)
    store.set("steps", "0")
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(store.get, "done")
        change_password(guarded_etcd, version, "renewed")
        adder = pool.submit(store.add, "steps", 1)
        for content in (PASSWORD, "", "rene"):
            password_file.write_text(content, encoding="utf-8")
            with pytest.raises(EtcdUnavailable, match=r"no longer accepts the password: put .* into /.*password$"):
                store.client.check("/torch/store", time.monotonic() + 30)
        password_file.write_text("renewed")
        assert adder.result() == 1
        store.set("done", "yes")
        assert waiter.result() == b"yes"


@pytest.mark.ci
@ON_BOTH_APIS
def test_a_missing_permission_or_a_wrong_initial_password_fails_without_waiting(
    version: str, guarded_etcd: EtcdServer, password_file: Path
) -> None:
    store = store_of_worker(guarded_etcd, version, password_file)
    assert store.add("steps", 1) == 1
    with pytest.raises(DistNetworkError, match="refused the user"):
        EtcdStore(store.client, "/forbidden", timedelta(seconds=60)).set("key", "value")
    password_file.write_text(WRONG)
    with pytest.raises(DistNetworkError, match="refused the user"):
        store_of_worker(guarded_etcd, version, password_file).set("key", "value")


@pytest.mark.ci
@pytest.mark.parametrize("backend", EACH_API_IN_CI)
def test_a_node_goes_on_with_a_new_authority_and_certificate(backend: str, api: str, tmp_path: Path) -> None:
    def issue() -> None:
        authority = trustme.CA()
        certificate = authority.issue_cert("localhost", "127.0.0.1")
        authority.cert_pem.write_to_path(tmp_path / "ca.pem")
        certificate.cert_chain_pems[0].write_to_path(tmp_path / "cert.pem")
        certificate.private_key_pem.write_to_path(tmp_path / "key.pem")

    issue()
    options = tls_options(tmp_path)
    tls = ServerTls(options["cert"], options["key"], options["cacert"], verify_clients=True)
    with EtcdServer(tmp_path / "data", enable_v2=api == "v2", tls=tls) as server:
        node = handler(backend, server.get_endpoint(), "job", **options)
        node.next_rendezvous()
        server.kill()
        issue()
        server.start()
        assert node.next_rendezvous().store.add("steps", 1) == 1
        assert node.shutdown()


@pytest.mark.parametrize("backend", ON_ETCD)
@pytest.mark.ci
def test_secrets_are_not_shown(backend: str, guarded_etcd: EtcdServer, prefix: str) -> None:
    one = handler(backend, guarded_etcd.get_endpoint(), prefix[6:], username="worker", password=PASSWORD)
    seen: list[str] = []
    parts: list[Any] = [one]
    for _ in range(4):  # what a handler holds, four levels deep
        parts = [value for part in parts for value in getattr(part, "__dict__", {}).values()]
        seen += [repr(part) for part in parts if type(part).__module__.startswith("rallypoint")]
    assert len(seen) > 3
    assert secrets_in(*seen) == []


@pytest.mark.covers("R89")
@pytest.mark.ci
@pytest.mark.v3
def test_a_job_outlives_a_change_of_etcds_users(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any change of users or rights invalidates a JSON web token. etcd's simple tokens are not affected."""
    key = tmp_path / "key.pem"
    trustme.CA().private_key_pem.write_to_path(str(key))
    tokens = ["--auth-token", f"jwt,priv-key={key},sign-method=ES256,ttl=10m"]
    with EtcdServer(enable_v2=False, extra_args=tokens) as server:
        guard_v3(server)
        user = {"username": "worker", "password": PASSWORD}
        member = handler("rallypoint-etcd3", server.get_endpoint(), "job", **user, keep_alive_ttl=9)
        assert member.next_rendezvous().rank == 0
        token = ask_v3(server, "authenticate", name="root", password=PASSWORD)["token"]
        ask_v3(server, "user/add", token, name="somebody", password="else")
        renew, renewed = EtcdV3.renew, threading.Event()

        def observed(client: EtcdV3, lease: Any, deadline: float) -> bool:
            is_alive = renew(client, lease, deadline)
            if is_alive and lease.name == member._rdzv_impl._worker.lease:
                renewed.set()
            return is_alive

        monkeypatch.setattr(EtcdV3, "renew", observed)
        assert renewed.wait(30)
        assert member.num_nodes_waiting() == 0
        assert member.next_rendezvous().rank == 0
        assert member.shutdown()
    assert "lost" not in caplog.text


@pytest.mark.covers("R89")
@pytest.mark.parametrize(
    "reason", ["invalid auth token", "auth: revision in header is old", "etcdserver: revision of auth store is old"]
)
def test_an_outdated_token_is_recognized_in_the_wording_of_each_etcd_version(reason: str) -> None:
    """etcd 3.5.1 gives the first two messages, and 3.4.23 and 3.5.30 give the third."""
    assert parse_reply(400, json.dumps({"error": reason, "code": 3}).encode(), "etcd") == Refusal(NO_TOKEN, reason)


@pytest.mark.ci
def test_an_etcd_that_needs_no_user_on_its_v2_api_gets_a_warning(
    guarded_etcd: EtcdServer, prefix: str, caplog: pytest.LogCaptureFixture
) -> None:
    """etcdctl creates users only for the v3 API, and v2 has its own. All nodes still choose one API."""
    meets("rallypoint", guarded_etcd.get_endpoint(), prefix[6:], username="worker", password=PASSWORD)
    assert V2_UNPROTECTED_WARNING not in [record.msg for record in caplog.records]
    with EtcdServer() as server:
        meets("rallypoint", server.get_endpoint(), "job")
        assert V2_UNPROTECTED_WARNING not in [record.msg for record in caplog.records]
        guard_v3(server)
        meets("rallypoint", server.get_endpoint(), "job2", username="root", password=PASSWORD)
        assert [record.msg for record in caplog.records].count(V2_UNPROTECTED_WARNING) == 1
        for backend in ("rallypoint", "rallypoint-etcd", "rallypoint-etcd-v2", "rallypoint-etcd3"):
            refusal(backend, server.get_endpoint(), "job3", username="worker", password=WRONG)


@pytest.mark.v3
def test_gc_distinguishes_a_refused_user_from_an_empty_etcd(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """This etcd has no v2 API, so none of its runs needs gc."""
    wrong, right = tmp_path / "wrong", tmp_path / "right"
    wrong.write_text(WRONG, "utf-8")
    right.write_text(PASSWORD, "utf-8")
    with EtcdServer(enable_v2=False) as server:
        guard_v3(server)
        where = ["gc", "--endpoint", server.get_endpoint(), "--username", "root", "--password-file"]
        assert main([*where, str(wrong)]) == 2
        assert "refused the user" in capsys.readouterr().err
        assert main([*where, str(right)]) == 0
        assert "nothing to remove" in capsys.readouterr().out


@pytest.mark.parametrize("enable_v2", [pytest.param(False, marks=pytest.mark.v3), True])
def test_only_the_v3_api_refuses_a_certificate_with_a_name(enable_v2: bool, tmp_path: Path) -> None:
    """Authentication is switched on. The server's own certificate does not give anybody the rights of a user."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    for name, common_name in (("named", "root"), ("nameless", None)):
        certificate = authority.issue_cert("localhost", "127.0.0.1", common_name=common_name)
        certificate.private_key_and_cert_chain_pem.write_to_path(str(tmp_path / f"{name}.pem"))
    ca, named, nameless = (str(tmp_path / f"{name}.pem") for name in ("ca", "named", "nameless"))
    with EtcdServer(enable_v2=enable_v2, tls=ServerTls(named, named, ca, verify_clients=True)) as server:
        endpoint = server.get_endpoint()
        http = Etcd3Http(Access((("localhost", server.get_port()),), "https", ca, nameless))
        for path, fields in (
            ("user/add", {"name": "root", "password": PASSWORD}),
            ("role/add", {"name": "root"}),
            ("user/grant", {"user": "root", "role": "root"}),
            ("enable", {}),
        ):
            assert isinstance(http.call(f"/auth/{path}", fields, time.monotonic() + 30), Answer)
        tls = {"protocol": "https", "cacert": ca}
        user = {"username": "root", "password": PASSWORD}
        if enable_v2:
            for backend in "rallypoint-etcd", "rallypoint-etcd-v2":
                meets(backend, f"https://{endpoint}", "job", cacert=ca, cert=named, **user)
            return
        said = refusal("rallypoint-etcd3", endpoint, "job", **tls, cert=named, **user)
        assert "CommonName of client" in said
        assert "give a certificate without a common name (CN)" in said
        assert "refused the user" in refusal("rallypoint-etcd3", endpoint, "job", **tls, cert=nameless)
        meets("rallypoint-etcd3", endpoint, "job", **tls, cert=nameless, **user)


def secrets_in(*texts: str) -> list[str]:
    """The texts that give a password away, plainly or as a header."""
    forms = [*(f"{name}:{word}" for name in ("worker", "nobody") for word in (PASSWORD, WRONG))]
    hidden = [PASSWORD, WRONG, *(base64.b64encode(form.encode()).decode() for form in forms)]
    return [text for text in texts if any(word in text for word in hidden)]
