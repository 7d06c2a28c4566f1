"""Loads the certificates for a TLS connection to etcd."""

from __future__ import annotations

import os
import ssl
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn

from rallypoint.impl.transport.credentials import Certificates
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.model.errors import UnusableError


def check_files(access: Access) -> None:
    """Raises UnusableError if a certificate or key cannot be read."""
    for path in filter(None, (access.ca_cert, access.cert, access.key)):
        if not (os.path.isfile(path) and os.access(path, os.R_OK)):
            raise UnusableError("cannot read a certificate file", path, "check the path and its rights")


def create_tls_context(access: Access) -> ssl.SSLContext | None:
    return None if access.protocol == "http" else _load_certificates(access)


def watch_certificates(access: Access) -> Certificates:
    """Return the certificates in a form that loads them again when their files are renewed."""
    # The process may change its directory later. Links are not resolved, because Kubernetes renews files by them.
    authority, cert, key = (path and str(Path(path).absolute()) for path in (access.ca_cert, access.cert, access.key))
    paths = filter(None, (authority or ssl.get_default_verify_paths().cafile, cert, key))
    return Certificates(paths, partial(_load_certificates, replace(access, ca_cert=authority, cert=cert, key=key)))


def _load_certificates(access: Access) -> ssl.SSLContext:
    check_files(access)
    try:
        tls = ssl.create_default_context(cafile=access.ca_cert)
        tls.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # As in etcdctl, an intermediate certificate is enough.
        if access.cert:
            tls.load_cert_chain(access.cert, access.key, partial(_refuse_locked, access.key or access.cert))
    except (OSError, ValueError) as error:
        raise UnusableError("not a usable certificate", f"{access.ca_cert}, {access.cert}", str(error)) from error
    return tls


def _refuse_locked(path: str) -> NoReturn:
    """Nobody sits at a job's terminal to type a pass phrase."""
    raise UnusableError(
        "this private key has a pass phrase", path, "write it without one: openssl pkey -in KEY -out NEW-KEY"
    )
