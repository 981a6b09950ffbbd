"""Mirrors, which copy another cluster or broker. mirrors.proto describes the results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from quorumq import methods
from quorumq.admin import ServiceCalls
from quorumq.arguments import Duration, check_not_text, methods_name_arguments, milliseconds
from quorumq.v1 import mirrors_pb2 as pb
from quorumq.v1.policies_pb2 import PolicyImpact


@methods_name_arguments
class Mirrors(ServiceCalls):
    """Manages mirrors, which continuously copy another cluster or broker into this one.

    It is available as `client.mirrors`. Results and `timeout_ms` work as in `Admin`.
    """

    async def create_mirror(
        self,
        name: str,
        source: str,
        *,
        namespaces: Sequence[str] = (),
        pattern: str = "",
        include_security: bool = False,
        drain: bool = False,
        bytes_per_s: int = 0,
        replication_factor: int = 0,
        keep_deleted_ms: Duration | None = None,
        target_namespace: str = "",
        options: Mapping[str, str] | None = None,
        user: str = "",
        password: str = "",
        token: str = "",
        tls: bool = False,
        ca_pem: str = "",
        certificate_pem: str = "",
        key_pem: str = "",
        dry_run: bool = False,
        allow_data_loss: bool = False,
        allow_plaintext: bool = False,
        consent: bytes = b"",
    ) -> pb.CreateMirrorResponse:
        """Connects to `source`, such as "quorumq://host:9400", and creates a mirror of it.

        The other arguments are the fields of MirrorConfig and MirrorSecrets in mirrors.proto. With
        `dry_run`, nothing changes, and the result's `plan` lists what would be copied. Pass
        its `impact.consent` with `allow_data_loss` to fail if a drain would by then lose more.
        """
        check_not_text("namespaces", namespaces)
        config = pb.MirrorConfig(
            source=source,
            namespaces=namespaces,
            pattern=pattern,
            include_security=include_security,
            drain=drain,
            allow_data_loss=allow_data_loss or None,
            allow_plaintext=allow_plaintext or None,
            bytes_per_s=bytes_per_s,
            replication_factor=replication_factor,
            keep_deleted_ms=milliseconds("keep_deleted_ms", keep_deleted_ms),
            target_namespace=target_namespace,
            options=options,
            user=user,
            tls=tls,
            ca_pem=ca_pem,
            certificate_pem=certificate_pem,
        )
        secrets = pb.MirrorSecrets(password=password, token=token, key_pem=key_pem)
        request = pb.CreateMirrorRequest(name=name, config=config, secrets=secrets, dry_run=dry_run)
        request.consent = consent
        # The node waits for the source, so one attempt may take all the time.
        return await self._connection.call(
            methods.CREATE_MIRROR, request, timeout_s=self._timeout_s, attempt_s=self._timeout_s
        )

    async def get_mirror(self, name: str) -> pb.Mirror:
        """Returns a mirror with its progress. Raises NotFound."""
        return (await self._call(methods.GET_MIRROR, pb.GetMirrorRequest(name=name))).mirror

    async def list_mirrors(self) -> list[pb.Mirror]:
        """Returns all mirrors, including those with which other clusters copy this one."""
        return list((await self._call(methods.LIST_MIRRORS, pb.ListMirrorsRequest())).mirrors)

    async def pause_mirror(self, name: str) -> pb.Mirror:
        """Stops copying until `resume_mirror`."""
        return await self._alter(pb.AlterMirrorRequest(name=name, paused=True))

    async def resume_mirror(self, name: str, *, replace_conflicts: bool = False) -> pb.Mirror:
        """Resumes copying, retries the parts that failed, and cancels a draining promotion.

        `replace_conflicts` sets aside the topics that conflict with the source's, and copies them
        again.
        """
        return await self._alter(
            pb.AlterMirrorRequest(name=name, paused=False, replace_conflicts=replace_conflicts)
        )

    async def alter_mirror(
        self,
        name: str,
        *,
        bytes_per_s: int | None = None,
        password: str | None = None,
        token: str | None = None,
        key_pem: str | None = None,
        allow_data_loss: bool | None = None,
        allow_plaintext: bool | None = None,
        consent: bytes = b"",
    ) -> pb.Mirror:
        """Changes settings or the secrets. Giving any secret replaces all of them."""
        request = pb.AlterMirrorRequest(
            name=name,
            bytes_per_s=bytes_per_s,
            allow_data_loss=allow_data_loss,
            allow_plaintext=allow_plaintext,
            consent=consent,
        )
        if (password, token, key_pem) != (None, None, None):
            request.secrets.SetInParent()
            request.secrets.MergeFrom(
                pb.MirrorSecrets(password=password, token=token, key_pem=key_pem)
            )
        return await self._alter(request)

    async def estimate_promotion(self, name: str) -> PolicyImpact | None:
        """Returns what policies, limits and deadlines would remove after a promotion, or None if
        the mirror has ended."""
        request = pb.GetMirrorRequest(name=name, estimate_promotion=True)
        response = await self._call(methods.GET_MIRROR, request)
        return response.impact if response.HasField("impact") else None

    async def promote_mirror(
        self, name: str, *, force: bool = False, allow_data_loss: bool = False, consent: bytes = b""
    ) -> pb.Mirror:
        """Begins to make the copied topics writable. `get_mirror` shows when it is PROMOTED.

        With `force`, the mirror gives up what has not arrived, instead of waiting for the source.
        It needs `allow_data_loss` if this cluster would then delete the only copy of messages.
        The `consent` of `estimate_promotion` instead allows only the loss which that has reported.
        """
        request = pb.PromoteMirrorRequest(name=name, force=force, allow_data_loss=allow_data_loss)
        request.consent = consent
        return (await self._call(methods.PROMOTE_MIRROR, request)).mirror

    async def delete_mirror(self, name: str, *, delete_topics: bool = False) -> None:
        """Begins to delete a mirror. One that has read-only topics needs `delete_topics`."""
        request = pb.DeleteMirrorRequest(name=name, delete_topics=delete_topics)
        await self._call(methods.DELETE_MIRROR, request)

    async def _alter(self, request: pb.AlterMirrorRequest) -> pb.Mirror:
        return (await self._call(methods.ALTER_MIRROR, request)).mirror
