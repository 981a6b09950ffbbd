"""Declares and changes the resources of a deployment. Every change can be repeated."""

import tempfile
from contextlib import suppress
from pathlib import Path

from node.protocols.amqp import methods as m
from quorumq.errors import AlreadyExists, FailedPrecondition, InvalidRequest, NotFound
from tests.deployments import model
from tests.integration import backups
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.amqp10.management import Management
from tests.simulation.sqs.harness import CallError, Sqs
from tests.simulation.stomp.client import StompFailure
from tests.simulation.whole.deployed.configuration import PREFIX, SELECTOR
from tests.simulation.whole.deployed.connections import BadRequest, Connections, manage
from tests.simulation.whole.operations.site import Refused

ORIGINS = ("amqp", "amqp10", "management", "import", "existing topic")
# The queues of these types have their protocol's defaults instead of the drawn arguments.
OWN_TYPES = ("filtered", "destination", "sqs")
_PRIORITY_MIN = 10  # above the policies of other features
_PRECONDITION_FAILED = 406


async def apply(site, step):
    """Raises BadRequest if the broker does not accept the step."""
    try:
        await _apply(site, step)
    except (AlreadyExists, FailedPrecondition, InvalidRequest, NotFound) as error:
        raise BadRequest(error) from error
    except (StompFailure, CallError) as error:
        # A topic may have outlived a queue of another type.
        if "the existing topic" in str(error) or "QueueNameExists" in str(error):
            raise BadRequest(error) from error
        raise


async def _apply(site, step):
    routing = site.client.routing
    match step:
        case model.DeclareQueue():
            with Connections(site) as connections:
                await (_create if step.type in OWN_TYPES else _declare)(connections, step)
        case model.DeleteQueue():
            await routing.delete_queue(step.queue)
        case model.Purge():
            await routing.purge_queue(step.queue)
        case model.DeclareExchange():
            document = {"type": step.type, "durable": True, "arguments": step.arguments}
            await manage(site, "PUT", f"exchanges/%2F/{step.exchange}", document)
        case model.DeleteExchange():
            await routing.delete_exchange(step.exchange)
        case model.Bind():
            await routing.bind(**_binding(step))
        case model.Unbind():
            await routing.unbind(**_binding(step.binding))
        case model.SetPolicy():
            document = {
                "pattern": step.pattern,
                "definition": step.definition,
                "apply-to": step.apply_to,
                "priority": _PRIORITY_MIN + step.priority,
            }
            await manage(site, "PUT", _policy_path(step), document)
        case model.DeletePolicy():
            await manage(site, "DELETE", _policy_path(step))
        case model.Reimport():
            await _reimport(site)
        case _:
            raise NotImplementedError(step)


def _binding(step):
    ends = {"source": step.exchange, step.destination_kind: step.destination}
    return {**ends, "routing_key": step.key, "arguments": step.arguments}


def _policy_path(step):
    return f"{'operator-policies' if step.is_operator else 'policies'}/%2F/{step.name}"


async def _declare(connections, step):
    site = connections.site
    document = {"durable": True, "arguments": step.arguments}
    if step.origin == "existing topic":
        with suppress(AlreadyExists):
            await site.client.admin.create_topic(step.queue)
    if step.origin == "amqp":
        try:
            await (await connections.amqp()).call(m.QueueDeclare(queue=step.queue, **document))
        except ClosedByServer as error:
            raise (BadRequest if error.code == _PRECONDITION_FAILED else Refused)(error) from error
    elif step.origin == "amqp10":
        management = await Management.on(await connections.amqp10())
        status, answer = await management.call("PUT", f"/queues/{step.queue}", document)
        if status >= 400:
            raise (BadRequest if status < 500 else Refused)(status, answer)
    elif step.origin == "import":
        await manage(
            site, "POST", "definitions/%2F", {"queues": [{"name": step.queue, **document}]}
        )
    else:
        await manage(site, "PUT", f"queues/%2F/{step.queue}", document)


async def _create(connections, step):
    if step.type == "filtered":
        await connections.native.routing.declare_queue(step.queue, selector=SELECTOR)
    elif step.type == "sqs":
        await connections.sqs(Sqs.create, step.queue)
    else:
        await (await connections.stomp()).subscribe(f"/queue/{step.queue}", selector="1 = 2")


async def _reimport(site):
    exported = await manage(site, "GET", "definitions/%2F")
    own = {
        kind: [one for one in rows if one.get("name", one.get("source", "")).startswith(PREFIX)]
        for kind, rows in exported.items()
        if isinstance(rows, list)
    }
    await manage(site, "POST", "definitions/%2F", own)


def kept_arguments(step):
    """An import reports and omits an `x-max-age` for which a declaration would be refused."""
    arguments = dict(step.arguments)
    if step.origin == "import" and step.type != "stream":
        arguments.pop("x-max-age", None)
    return arguments


async def check_arguments(site, queue, declared):
    """A tool such as Terraform replaces a queue whose arguments seem to have changed."""
    found = (await site.insist(manage, site, "GET", f"queues/%2F/{queue}"))["arguments"]
    default = {"x-queue-type": "classic"}
    text = f"{queue} has {found} instead of {declared}"
    site.require(default | found == default | declared, "declaration differs", text)
    site.world.facts["deployment: declarations read back"] += 1


async def restore(site, step):
    with tempfile.TemporaryDirectory(prefix="quorumq-simulation-") as folder:
        await backups.create(site.client, Path(folder))
        await backups.restore(site.client, Path(folder), {step.queue: step.copy})
