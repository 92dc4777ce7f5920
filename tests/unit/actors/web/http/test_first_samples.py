"""Prometheus sees each new count as an increase, and no old count."""

from math import inf

from actors.web.http import first_samples
from actors.web.http.first_samples import SCRAPERS_MAX, FirstSamples


def letters(**counts):
    return {"dead_letters": [([reason], count) for reason, count in counts.items()], "store_keys": [([], 7)]}


def test_after_a_start_each_scraper_gets_zero_once(monkeypatch):
    monkeypatch.setattr(first_samples, "_START_ENDS_AT", inf)
    first = FirstSamples()
    for scraper in "ab":
        assert first.from_zero(scraper, letters(full=5)) == letters(full=0)
        first.from_zero(scraper, {})  # The actor that counts did not answer.
        assert first.from_zero(scraper, letters(full=5)) == letters(full=5)


def test_a_late_or_forgotten_scraper_gets_zero_only_for_later_series(monkeypatch):
    monkeypatch.setattr(first_samples, "_START_ENDS_AT", -inf)
    first = FirstSamples()
    assert first.from_zero("a", letters(old=5)) == letters(old=5)
    assert first.from_zero("a", letters(old=6, new=3)) == letters(old=6, new=0)
    for other in range(SCRAPERS_MAX):
        first.from_zero(other, letters())
    assert first.from_zero("a", letters(newer=2)) == letters(newer=2)


def test_a_scraper_that_was_away_for_an_hour_gets_the_counts_at_once(monkeypatch):
    monkeypatch.setattr(first_samples, "_START_ENDS_AT", -inf)
    monkeypatch.setattr(first_samples, "monotonic", iter([0, 3600, 3615]).__next__)
    first = FirstSamples()
    first.from_zero("a", letters())
    assert first.from_zero("a", letters(old=900)) == letters(old=900)
    assert first.from_zero("a", letters(old=901, new=3)) == letters(old=901, new=0)
