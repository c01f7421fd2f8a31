"""Certificates for tests over TLS.

The embedded server does not support TLS, so a `Proxy` with `tls=certificates.server` terminates TLS in front of a plain
server. The client cannot tell the difference, and the proxy's rules apply to the decrypted traffic.
"""

import ssl
from dataclasses import dataclass
from pathlib import Path

import trustme


@dataclass(frozen=True)
class Certificates:
    """The server's SSL context, and the certificate file of the temporary CA that a client must trust."""

    server: ssl.SSLContext
    ca_file: Path


def make_certificates(folder: Path) -> Certificates:
    """Create a certificate authority, and a certificate for the loopback address."""
    authority = trustme.CA()
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1", "localhost").configure_cert(context)
    ca_file = folder / "ca.pem"
    authority.cert_pem.write_to_path(ca_file)
    return Certificates(context, ca_file)
