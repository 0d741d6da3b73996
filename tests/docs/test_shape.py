"""Guides show more than they tell. Examples count against no limit."""

from __future__ import annotations

from pathlib import Path

import pytest
from docs.pages import DOCS, GUIDES, Example, count_words, examples, name_of

GUIDE_WORDS_MAX = 1000
WORDS_AN_EXAMPLE_MAX = 150
OPENING_WORDS_MAX = 100

each_guide = pytest.mark.parametrize("guide", GUIDES, ids=name_of)


@each_guide
def test_a_guide_is_short_and_begins_with_an_example(guide: Path) -> None:
    page = guide.read_text(encoding="utf-8")
    shown = [example for example in examples(page) if example.kind != "before"]
    assert count_words(page.partition("```")[0]) <= OPENING_WORDS_MAX
    assert count_words(page) <= min(GUIDE_WORDS_MAX, WORDS_AN_EXAMPLE_MAX * len(shown))


@each_guide
def test_each_example_is_run_or_says_why_not(guide: Path) -> None:
    others = [example for example in examples(guide.read_text(encoding="utf-8")) if not example.is_run_here]
    unexplained = [example for example in others if not (example.option("not run") or example.option("run by"))]
    assert [example.line for example in unexplained if example.kind != "text"] == []
    tests = [path for example in others if (path := example.option("run by"))]
    assert [path for path in tests if not (DOCS.parent / path).is_file()] == []


def test_examples_and_words_are_told_apart() -> None:
    page = """Two words.
<!-- before: touch a -->
1. Run:

    <!-- file: a.py; numbers vary -->
    ```python
    print(1)
    ```

    ```text
    1
    ```
"""
    before, program = examples(page)
    assert before == Example(2, "before", "touch a")
    assert (program.text, program.output, program.option("file")) == ("print(1)\n", "1\n", "a.py")
    assert count_words(page) == 4
