"""Each guard of erasing is taken out of the running core, and a random run has to notice. See `test_mutations`."""

from __future__ import annotations

import pytest
from simulation.run import simulate
from simulation.test_mutations import SLIPS

from zbroker.core.broker.partitions import erase_scheduler
from zbroker.core.log import cut_off
from zbroker.core.log import recovery as log_recovery
from zbroker.core.log.cleaner.compaction import Compaction
from zbroker.core.log.erasing import state as erasing_state
from zbroker.core.log.erasing.eraser import Eraser
from zbroker.core.log.journal.journal import Journal
from zbroker.core.log.log import Log
from zbroker.core.log.packs.packer import Packer
from zbroker.protocol.erasures import NO_RULES, Rule, Rules

SEEDS = 40


def serve_what_is_stored(patch):
    """A replica that has not finished serves its files as they are."""
    patch.setattr(Log, "erasures_from", lambda *_: NO_RULES)


def erase_beyond_the_end(patch):
    """Later records are erased too, if they are in a segment that begins below the end."""
    real = Rule.erases
    patch.setattr(Rules, "end", 1 << 62)
    patch.setattr(Rule, "erases", lambda self, _offset, *rest: real(self, 0, *rest))


def erase_in_later_epochs(patch):
    """Only offsets count, although an unclean election uses them again."""
    real = Rule.__init__

    def init(self, *arguments):
        real(self, *arguments)
        self.epoch = 1 << 30

    patch.setattr(Rule, "__init__", init)


def finish_while_behind(patch):
    """A replica finishes with the records that it has so far."""
    real = Eraser._end_of
    patch.setattr(Eraser, "_end_of", lambda self, *given: min(real(self, *given), self._log.written_offset))


def stay_finished_after_a_truncation(patch):
    """What a replica copies again counts as erased already."""
    patch.setattr(erasing_state, "forget", lambda *_: None)


def keep_the_journal(patch):
    """Retired frames stay on the disk."""
    patch.setattr(Journal, "drain", lambda self: self.removals)


def keep_the_tails(patch):
    """Tails stay in `cut-off`."""
    patch.setattr(cut_off, "remove_tails", lambda *_: None)


def swap_together(patch):
    """Every replica replaces its segments as soon as it can."""
    patch.setattr(erase_scheduler, "has_slot", lambda *_: True)


def swap_at_once(patch):
    """A new file replaces its segment before a late card has stored it."""
    real = Eraser._choose_swap
    patch.setattr(Eraser, "_choose_swap", lambda self, given: real(self, given._replace(swap_delay_ms=0)))
    swap_together(patch)
    patch.setattr("simulation.run.CARD_DELAY", 0)  # so only a loss is noticed


def pack_meanwhile(patch):
    """The packer goes on with the old records of a segment that is being replaced."""
    patch.setattr(Packer, "hold", lambda *_: True)


def believe_the_checkpoint(patch):
    """Recovery takes a segment for damaged that has another size than before its rewrite."""
    patch.setattr(log_recovery._Recovery, "_accept_rewritten_segments", lambda *_: None)


def compact_erased_records(patch):
    """Compaction keeps an erased record that is the newest of its key."""
    patch.setattr(Compaction, "_erase", lambda _, batch, header: (batch, header))


MISTAKES = [
    (serve_what_is_stored, "calm", 3, 0),
    (erase_beyond_the_end, "calm", 3, 0),
    (keep_the_journal, "calm", 3, 2),
    (compact_erased_records, "calm", 3, 0),
    (swap_together, "erasing-cards", 3, 0),
    (swap_at_once, "erasing-cards", 3, 0),
    (pack_meanwhile, "erasing-cards", 3, 0),
    (believe_the_checkpoint, "erasing-cards", 1, 0),
    (erase_in_later_epochs, "dark", 1, 0),
    (keep_the_tails, "dark", 3, 0),
    (finish_while_behind, "erasing-repairs", 3, 0),
    (stay_finished_after_a_truncation, "erasing-repairs", 3, 0),
]
"""Each with a profile, the number of nodes, and the first seed to try."""


@pytest.mark.soak
@pytest.mark.parametrize(
    ("mistake", "profile", "nodes", "first"), MISTAKES, ids=lambda each: getattr(each, "__name__", each)
)
def test_a_mistake_is_noticed(monkeypatch, mistake, profile, nodes, first):
    mistake(monkeypatch)
    for seed in range(first, first + SEEDS):
        problems = simulate(seed, profile, nodes=nodes, erasures=True).problems
        assert not any(slip in problem for problem in problems for slip in SLIPS), problems
        if problems:
            return
    pytest.fail(f"nobody noticed in {SEEDS} seeds: {mistake.__doc__}")
