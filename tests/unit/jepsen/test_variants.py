"""The wrong variants of jepsen/ fit the sources as they are now."""

import shutil
import subprocess
from pathlib import Path

import pytest
from ruff import find_ruff_bin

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

    # A variant with a syntax error or an undefined name would crash instead of showing its bug.
    command = [find_ruff_bin(), "check", "--isolated", "--target-version=py314", "--select=F821"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout
