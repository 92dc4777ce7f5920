"""Saves fetches by assuming that a new key or value is not in the store, and checks that before the call ends.

Take `while (code := uuid4()) in self.coupons`. To fetch that key does not help, because the method then runs again and
generates another. So the run is told that the key is absent, without asking anybody. Such an assumption is a *guess*.

We have to learn which keys are generated. Each call site that tests for keys of a table has a `Confidence` for that.
With "a1" and "b2" as the generated codes, the first call goes like this:

1. The first run asks for "a1", and `is_confident` declines to guess. The run is stopped, and "a1" is fetched.
2. The second run has read the same as the first, and yet asks for "b2". So the call site generates its keys. Since "a1"
   was absent, `is_confident` agrees, and `assume_absent` makes the guess.
3. The commit checks that "b2" is absent. Later calls guess in their first run, because the method's profile keeps the
   confidence.

A new value of a unique index is guessed too, so that assigning it needs no lookup (`takes_as_free`). That needs no
learning, because usually no row has such a value.

No caller ever sees the result of a wrong guess. A run that needs no commit is held back until a fetch has confirmed its
guesses. `Speculation` makes the guesses of one run, and `RunHistory` links the runs of one call and holds them back.
"""

from collections.abc import Hashable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from msgspec import Struct

from quorate.key_value import check_key
from quorate.replicated.transactions.index_reads import StoredIndex
from quorate.replicated.transactions.prefetch_budget import PrefetchBudget
from quorate.replicated.transactions.transaction import PendingWrites, Restart, Transaction
from quorate.replicated.transactions.working_set import WorkingSet
from storage.kv.messages.commit_protocol import ROWS_WRITTEN_MAX, PageRequest, Range

if TYPE_CHECKING:
    from quorate.replicated.transactions.columns import Prefetched

_USES_MAX: Final = 4 * ROWS_WRITTEN_MAX
"""After so many looks at guessed keys, a run is stopped and has to fetch. That allows four looks at each row that a
command can write."""
_PROOFS_AFTER_ERROR: Final = 32
"""After a wrong guess, so many keys must prove to be absent before the call site guesses again. Take a method that
draws a random key, and often draws one that exists. If it went on guessing, each such run would be discarded and draw
anew, so its callers would nearly always see an absent key."""

_Reads: TypeAlias = tuple[list[bytes | None], list[Range], int | None]
"""What a run has read: the values of its single keys, its ranges, and the revision if it has any range. We leave the
keys out, because generated ones differ from run to run. The revision stands for the rows in the ranges, which would be
costly to compare."""
_HeldRun: TypeAlias = tuple[Transaction, Any, BaseException | None]
"""A finished run, with the value that its method has returned and the error that it has raised."""


class Confidence:
    """What one call site in a method has shown about the keys that it asks for."""

    def __init__(self, proofs_needed: int = 1) -> None:
        self.proofs_needed = proofs_needed
        """How many more of its keys must turn out to be absent before the call site may guess."""

    def lose(self) -> None:
        """Stop guessing at this call site for a while, because one of its keys existed."""
        self.proofs_needed = _PROOFS_AFTER_ERROR


@lru_cache(maxsize=1_024)
def _confidence_of(_index_key: str) -> Confidence:
    """What the writes of this process have shown about the values that they give a unique index.

    The cache keeps one object for each index. New values are usually free, so no proof is needed at first.
    """
    return Confidence(proofs_needed=0)


class Speculation:
    """The guesses of one run, and what prefetching keeps from run to run.

    working_set: what the client has fetched. It `knows` a fetched key, which `exists` if the fetch has found a row.
    earlier: the speculation of the call's previous run.
    is_allowed: False if the call has given up guessing.
    """

    # Most runs never set these fields, so they begin as attributes of the class.
    reads_at_stop: _Reads | None = None
    """What the run had read when it was stopped."""
    _declined: tuple[Confidence, Sequence[str]] | None = None
    """The confidence of the last call site at which the run did not guess, and the keys that it lacked there."""
    _earlier_reads: _Reads | None = None
    """The `reads_at_stop` of the call's previous run."""
    _earlier_declined: tuple[Confidence, Sequence[str]] | None = None
    """The `_declined` of the call's previous run."""
    prefetched: tuple[Prefetched, ...] = ()
    """What the runs of this call have lately had prefetched."""
    _budgets: dict[Hashable, PrefetchBudget] | None = None
    """What `budgets_by_call_site` returns."""
    _guess_uses = 0
    """How often the method has looked at a guessed key."""
    _must_fetch_lookups = False
    """Whether a unique value was guessed without confidence, so that the end of the run must fetch it."""

    def __init__(self, working_set: WorkingSet, earlier: Speculation | None, is_allowed: bool) -> None:
        self.working_set = working_set
        self._is_allowed = is_allowed and working_set.may_guess
        self.revision, self.attempt = working_set.revision, working_set.attempt
        """The working set's state when the run began. `attempt` rises whenever the batch begins its runs anew."""
        self.shown: dict[str | PageRequest, Confidence | None] = {}
        """The guesses: keys that the method was told are absent, and lookups that it was told are empty. Each has the
        confidence that is lost if it is wrong, or None if the guess was taken over from another call (`share`)."""
        if earlier:
            self.prefetched, self._budgets = earlier.prefetched, earlier._budgets
            self._earlier_reads, self._earlier_declined = earlier.reads_at_stop, earlier._declined

    # --- guesses that a generated key is absent -----------------------------------------------------------------------

    def is_confident(self, run: Transaction, confidence: Confidence, keys: Sequence[str]) -> bool:
        """Whether the call site with this confidence may guess that these keys are absent, instead of fetching them.

        This is also where a call site earns its confidence, by a comparison with the call's previous run.
        """
        working_set = self.working_set
        if confidence.proofs_needed and self._earlier_declined:
            # Suppose that the last run was stopped at this call site, and that its keys were fetched. If this run has
            # read the same up to here and yet lacks keys again, the call site generates them. The fetched ones show
            # whether such keys tend to exist.
            earlier_confidence, earlier_keys = self._earlier_declined
            is_same_call_site = earlier_confidence is confidence
            if is_same_call_site and all(map(working_set.knows, earlier_keys)) and self.repeats_earlier_run(run):
                if any(map(working_set.exists, earlier_keys)):
                    confidence.lose()
                else:
                    confidence.proofs_needed -= 1
        self._declined = confidence, keys  # `assume_absent` takes this back if the caller does guess.
        return not confidence.proofs_needed and self._is_allowed

    def assume_absent(self, run: Transaction, confidence: Confidence, keys: Sequence[str]) -> None:
        """Have the run read these keys as absent."""
        for key in keys:
            check_key(key)
        self._declined = None
        self.working_set.guessed.update(keys)  # The working set compares these with its later answers.
        self.shown.update(dict.fromkeys(keys, confidence))
        run.read.update(dict.fromkeys(keys))  # They count as read with the value None, which the commit checks.

    def note_use(self, key: str) -> None:
        """Count a look at a guessed key, and stop the run after too many.

        A method that draws keys until one exists would otherwise never end, since each is guessed to be absent.
        """
        self._guess_uses += 1
        if self._guess_uses > _USES_MAX:
            if confidence := self.shown[key]:
                confidence.lose()
            self.working_set.missed.append(key)
            raise Restart

    def share(self, keys: set[str]) -> set[str]:
        """Take over these guesses of earlier calls in the batch, on which this run now relies too; returns the keys."""
        if keys:
            self.shown = dict.fromkeys(keys) | self.shown
        return keys

    # --- guesses that a unique value is free --------------------------------------------------------------------------

    def takes_as_free(self, index: StoredIndex, lookup: PageRequest) -> bool:
        """Guess that the lookup of a unique value finds no row, or return False if the caller has to look it up.

        We guess even if such a guess has lately been wrong. `check_free` then fetches all of them with one request.
        """
        working_set, confidence = self.working_set, _confidence_of(index.key)
        if lookup in self.shown:
            return True
        # We do not guess if the servers lack the index (it is `unready`), or if the run could not be repeated after a
        # wrong guess.
        if index.key in working_set.unready or working_set.runs_once:
            return False
        if working_set.knows(lookup):  # No guess is needed, but the answer shows whether one would have been right.
            if confidence.proofs_needed and working_set.exists(lookup):
                confidence.lose()
            elif confidence.proofs_needed:
                confidence.proofs_needed -= 1
            return False
        working_set.indexes[index.key] = index  # The fetch or the commit that checks the guess will need the index.
        working_set.guessed.add(lookup)
        self.shown[lookup] = confidence
        self._must_fetch_lookups |= bool(confidence.proofs_needed) or not self._is_allowed
        return True

    def check_free(self) -> bool:
        """At the end of a run, fetch the guessed lookups together if any is in doubt; False if a guess was wrong.

        Without a doubt we leave the check to the commit, which saves a request.
        """
        if not self._must_fetch_lookups:
            return True
        self.working_set.require([lookup for lookup in self.shown if not isinstance(lookup, str)])
        return not self.is_refuted()

    def forget_free(self) -> None:
        """Drop the guesses about unique values, when the method begins again. Only the keys, as texts, stay."""
        self.shown = {key: confidence for key, confidence in self.shown.items() if isinstance(key, str)}

    # --- between the runs of a call -----------------------------------------------------------------------------------

    def is_refuted(self) -> bool:
        """Whether a guess is known to be wrong. Its call site then loses its confidence."""
        wrong = [confidence for key, confidence in self.shown.items() if self.working_set.exists(key)]
        for confidence in filter(None, wrong):
            confidence.lose()
        return bool(wrong)

    def repeats_earlier_run(self, run: Transaction) -> bool:
        """Whether the run has read just what the call's last run had read when that was stopped."""
        earlier = self._earlier_reads
        if earlier is None:
            return False
        earlier_values, _, _ = earlier
        # The number of values is compared first, because that is much cheaper than `reads_so_far`.
        return len(earlier_values) == len(run.read) and earlier == self.reads_so_far(run)

    def reads_so_far(self, run: Transaction) -> _Reads | None:
        """What a run has read, to compare with the next run; None if it depends on other calls of the batch."""
        ranges = [*run.read_spans, *run.counted]
        if run.indexes:
            ranges += [span[:2] for reads in run.indexes.values() for span in reads.spans + reads.counts]
        if run.saw_pending:  # It has read what an earlier call of its batch has written.
            return None
        return [*run.read.values()], ranges, self.revision if ranges else None

    def budgets_by_call_site(self) -> dict[Hashable, PrefetchBudget]:
        """How the predictions have fared for each loop of this call."""
        if self._budgets is None:
            self._budgets = {}
        return self._budgets


class RunHistory(Struct):
    """What one run of a call leaves to the next.

    For each run, the call first tries `resume`, and otherwise calls `begin` and runs its method. It then calls `stop`
    if the run has missed a row, or `confirm` if the method has returned or raised.
    """

    made_no_progress: bool = False
    """Whether the last run was stopped after reading just what the one before it had read. The batch uses this to
    recognize a call that asks for another key in each run, which no fetch can satisfy."""
    _may_guess: bool = True
    _last: Speculation | None = None
    _held: _HeldRun | None = None
    """The run that waits for a fetch to confirm its guesses."""

    def resume(self, working_set: WorkingSet) -> _HeldRun | None:
        """Return the run that `confirm` has held back, with its value and its error, if it is still valid.

        The batch calls this after a fetch. None means that the method has to run again.
        """
        held, self._held = self._held, None
        last = self._last
        if last is None or not last.shown:
            return None
        # `is_refuted` comes first, because it must take the confidence from a wrong guess even if no run is held.
        if last.is_refuted() or held is None or last.working_set is not working_set:
            return None
        run, _value, _error = held
        # No guess has proved wrong. But the run's other reads may be outdated if the fetch has moved the working set to
        # another revision, or if the batch has begun anew. That does not matter if the run has read nothing else.
        has_only_guessed = len(run.read) == len(last.shown) and not (run.read_spans or run.counted or run.indexes)
        is_same_state = (last.revision, last.attempt) == (working_set.revision, working_set.attempt)
        return held if has_only_guessed or is_same_state else None

    def begin(self, working_set: WorkingSet, pending: PendingWrites) -> Transaction:
        """The transaction of the next run."""
        # Every run comes here, and Python makes an instance faster without keyword arguments.
        self._last = Speculation(working_set, self._last, self._may_guess)
        return Transaction(working_set, pending, self._last)

    def stop(self, run: Transaction) -> bool:
        """Note that the run was stopped for a missing row.

        This always returns False, which the call passes on as its answer to whether the run has finished.
        """
        assert self._last
        self.made_no_progress = self._last.repeats_earlier_run(run)
        self._last.reads_at_stop = self._last.reads_so_far(run)
        return False

    def confirm(self, run: Transaction, value: Any, error: BaseException | None) -> bool:
        """Whether a finished run may go on to its commit or its caller.

        If not, we hold the run for `resume`, and have the next fetch bring the guesses that are unchecked or wrong.
        """
        speculation = run.speculation
        if speculation is None or not speculation.shown:
            return True
        # A run goes into the commit if it writes, or has read a write of its batch. The commit validates its guesses.
        if run.writes or run.saw_pending:
            return True
        working_set = speculation.working_set
        doubtful = [key for key in speculation.shown if not working_set.knows(key) or working_set.exists(key)]
        if doubtful:
            working_set.missed += doubtful
            self._held, self.made_no_progress = (run, value, error), False
            return False
        working_set.used.update(speculation.shown)  # The guesses have proved right, and now count as ordinary reads.
        return True

    def give_up_guessing(self) -> bool:
        """Have the call guess no more, and return whether its last run did.

        The batch calls this when the servers have refused the call. If a wrong guess may have led to that, the batch
        tries the call once more.
        """
        has_guessed = self._may_guess and self._last is not None and bool(self._last.shown)
        self._may_guess = False
        return has_guessed
