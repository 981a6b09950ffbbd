"""Plants bugs that arise where two features meet, to show that the simulation detects them."""

import ast
import inspect
import pkgutil
import textwrap
from dataclasses import dataclass


@dataclass(frozen=True)
class Mutant:
    """Makes functions begin with other `statements`, which must break the check `rule`."""

    rule: str
    statements: dict  # by the name of the function

    def plant(self, patch):
        """Replaces the code of each function, which also reaches the modules that import it."""
        for target, statement in self.statements.items():
            function = pkgutil.resolve_name(target)
            tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
            tree.body[0].body[:0] = ast.parse(statement).body
            constants = compile(tree, f"<mutant of {target}>", "exec").co_consts
            # The annotations are compiled into a function too.
            codes = {code.co_name: code for code in filter(inspect.iscode, constants)}
            patch.setattr(function, "__code__", codes[function.__name__])


MUTANTS = {
    "queue_leases_what_is_moving": Mutant(
        "moved message repeated", {"node.partition.queues.redrives:Redrives.holds": "return False"}
    ),
    "purge_passes_its_preview": Mutant(
        "removed more than announced", {"node.base.consent:counted_ends": "return None"}
    ),
    "consent_covers_any_loss": Mutant(
        "removed more than announced", {"node.base.consent:_covers": "return True"}
    ),
    "protection_is_ignored": Mutant(
        "protection failed",
        {"node.api.consent.gate:Gate.require_unprotected": "return None"},
    ),
    "queue_drops_what_it_gives_up": Mutant(
        "removal that nobody chose",
        {"node.delivery.dead_letters.letter_pass:_is_meant_to_go": "return True"},
    ),
    "copy_owns_the_remote_store": Mutant(
        "bystander unreadable",
        {"node.log.tiering.ownership:StoreOwnership._find_refusal": "return ''"},
    ),
    "mirrored_policy_reaches_own_topics": Mutant(
        "bystander changed", {"node.store.metadata.policies.matching:reaches": "return True"}
    ),
    "mirrored_binding_stops_publishers": Mutant(
        "bystander cannot publish",
        {"node.messaging.routing.router:awaits_promotion": "return False"},
    ),
    "mirrored_session_stops_publishers": Mutant(
        "bystander cannot publish",
        {"node.messaging.mqtt.sessions.names:serves_mqtt": "return True"},
    ),
    "users_outlive_their_mirror": Mutant(
        "revoked token accepted", {"node.store.metadata.mirrors.definitions:conclude": "return"}
    ),
    "restored_session_stays_subscribed": Mutant(
        "copy receives live messages",
        {
            "node.cli.backup.restore:unsubscribe": "return",
            "node.messaging.mqtt.sessions.names:serves_mqtt": "return True",
        },
    ),
    "drained_queue_expires": Mutant(
        "lost or repeated by a drain",
        {"node.store.metadata.drained_queues:is_drained": "return False"},
    ),
    "deny_entry_misses_copies": Mutant(
        "restricted user reads a secret", {"node.store.metadata.copies:former_names": "return ()"}
    ),
    "renaming_lifts_a_deny_entry": Mutant(
        "restricted user reads a secret",
        {"node.api.access.renaming_rights:check_renaming": "return"},
    ),
    "will_needs_no_right": Mutant(
        "published without a right", {"node.server.services:admit_will": "return"}
    ),
    "wildcard_ignores_grants": Mutant(
        "lost message",
        {"node.store.metadata.security.tables:SecurityTables._access_changed": "return"},
    ),
    "wildcard_subscriber_expires": Mutant(
        "acknowledged message returned",
        {"node.store.metadata.policies.exemptions:_is_member": "return False"},
    ),
    "full_mqtt_session_refuses": Mutant(
        "publisher refused",
        {"node.store.metadata.policies.exemptions:is_mqtt_queue": "return False"},
    ),
    "mqtt_session_skips_redriven_messages": Mutant(
        "lost message", {"node.log.read.local:LocalSource._is_addressee": "return False"}
    ),
}
