"""Runs Debian's nginx on loopback, as a load balancer that serves nodes under a path prefix."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from urllib.parse import urlsplit

from node.local_node import free_ports

NGINX = shutil.which("nginx") or "/usr/sbin/nginx"

# A `proxy_pass` with a path replaces the prefix, and passes the rest on decoded and normalized.
_CONFIGURATION = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
  access_log off;
  client_body_temp_path body;
  proxy_temp_path proxy;
  fastcgi_temp_path fastcgi;
  uwsgi_temp_path uwsgi;
  scgi_temp_path scgi;
  {sites}
}}
"""
_SITE = """
  upstream nodes {{ {servers} }}
  server {{
    listen 127.0.0.1:{port};
    location {prefix}/ {{
      proxy_pass {scheme}://nodes/;
      {directives}
    }}
  }}
"""


@contextlib.asynccontextmanager
async def nginx(
    node_urls: Iterable[str],
    *,
    prefix: str = "/mq",
    port: int | None = None,
    directives: str = "proxy_set_header Host $http_host;",
) -> AsyncIterator[str]:
    """Yields a URL such as `http://127.0.0.1:8000/mq`, whose requests go to the nodes in turn.

    `directives` go into the location. Without any, nginx sends the header `Host: nodes`.
    """
    nodes = [urlsplit(url) for url in node_urls]
    port = port or free_ports(1)[0]
    site = _SITE.format(
        servers=" ".join(f"server {node.netloc};" for node in nodes),
        scheme=nodes[0].scheme,
        port=port,
        prefix=prefix,
        directives=directives,
    )
    async with serving(site):
        yield f"http://127.0.0.1:{port}{prefix}"


@contextlib.asynccontextmanager
async def serving(sites: str) -> AsyncIterator[None]:
    """Runs nginx with these `upstream` and `server` blocks."""
    assert Path(NGINX).exists(), "these tests need nginx, which .ci/run installs"
    configuration = _CONFIGURATION.format(sites=sites)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "nginx.conf").write_text(configuration)
        arguments = ("-p", folder, "-c", "nginx.conf", "-e", "stderr")
        process = await asyncio.create_subprocess_exec(NGINX, *arguments)
        try:
            await _until_listening(process, Path(folder, "nginx.pid"))
            yield
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()


async def _until_listening(process: asyncio.subprocess.Process, pid_file: Path) -> None:
    """nginx writes its pid file after it has opened its port."""
    async with asyncio.timeout(60):
        while not pid_file.exists():
            assert process.returncode is None, "nginx has ended; see its standard error"
            await asyncio.sleep(0.02)
