"""The wrong variants of jepsen/ fit the sources as they are now."""

import py_compile
import shutil
from pathlib import Path

import pytest

from jepsen.variants import PACKAGES, Variant, change
from jepsen.variants.catching import VARIANTS

SOURCES = Path(__file__).parents[3]


@pytest.mark.parametrize("variant", VARIANTS.values(), ids=list(VARIANTS))
def test_each_variant_can_be_made(variant: Variant, tmp_path: Path) -> None:
    for path in {wanted.path for wanted in variant.changes}:
        assert path.startswith(PACKAGES)
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(SOURCES / path, tmp_path / path)
    change(variant, tmp_path)
    for wanted in variant.changes:
        py_compile.compile(str(tmp_path / wanted.path), doraise=True)
