"""Services receive their collaborators in their constructors, and the API proposes nothing.

An attribute that is assigned from outside can make a lower layer call a higher one, which the
import rules cannot see.
"""

import ast

from tests.tidy.source import Source, product_sources, snippet, within

COMPOSITION_ROOT = ("node.server.broker", "node.server.node", "node.server.services")
LATE_VALUES = ("cluster_id",)  # A node learns this only when it has found its cluster.


def late_assignments(tree: ast.AST) -> list[str]:
    """Returns the attributes of other objects that the code assigns."""
    found = []
    counters = [item.target for item in ast.walk(tree) if isinstance(item, ast.AugAssign)]
    for item in ast.walk(tree):
        if isinstance(item, ast.Attribute) and isinstance(item.ctx, ast.Store):
            is_own = ast.unparse(item.value) == "self"
            if not is_own and item not in counters and item.attr not in LATE_VALUES:
                found.append(ast.unparse(item))
        elif isinstance(item, ast.Name) and item.id == "setattr":
            found.append(item.id)
    return found


def _named(body: list[ast.stmt], *names: str) -> list[ast.ClassDef | ast.FunctionDef]:
    definitions = (item for item in body if isinstance(item, ast.ClassDef | ast.FunctionDef))
    return [item for item in definitions if item.name in names]


def test_neither_the_root_nor_a_constructor_of_its_services_assigns_to_other_objects() -> None:
    sources = {source.module: source for source in product_sources()}
    found = [one for name in COMPOSITION_ROOT for one in late_assignments(sources[name].tree)]
    for _, imported in sources["node.server.services"].imports:
        module, _, name = imported.rpartition(".")
        if module in sources:
            for service in _named(sources[module].tree.body, name):
                for constructor in _named(service.body, "__init__", "__post_init__"):
                    found += [f"{name}: {one}" for one in late_assignments(constructor)]
    assert found == []


def test_the_rule_can_fail() -> None:
    for text in ("self._a.gate = g", "b = a.gate = g", "a.gate, b = g", "setattr(a, 'gate', g)"):
        assert len(late_assignments(snippet(text).tree)) == 1, text
    assert late_assignments(snippet("self._a = a = A(gate=b.gate)").tree) == []


def proposals(source: Source) -> list[str]:
    """Returns the places that call, import or pass on a function that proposes to a Raft group."""
    found = []
    for item in source.nodes_if_it_mentions("propose"):
        match item:
            case ast.Attribute(attr=name) | ast.Name(id=name) | ast.alias(name=name):
                if "propose" in name.split("_"):
                    found.append(f"{source.path}:{item.lineno}: {name}")
    return found


def test_the_api_and_the_adapters_leave_proposals_to_the_layers_below() -> None:
    """A proposal needs the leadership, a stamp and retries, which the owner of the state handles.
    The API sends partition operations through the router, and catalog commands to CatalogAccess."""
    upper = (one for one in product_sources() if within(one.module, ("node.api", "node.protocols")))
    assert [place for source in upper for place in proposals(source)] == []


def test_a_proposal_is_recognized() -> None:
    for text in ("local.group.propose(data)", "propose_all(local)", "from a import propose as p"):
        assert len(proposals(snippet(text))) == 1, text
    assert proposals(snippet("proposed = assign_replicas()")) == []
