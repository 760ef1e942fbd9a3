"""What comes back: the form of the responses to valid requests."""

import secrets

import envelopes
import streamed_lists
import watches


def run(rng, pair):
    yield from watches.compare(rng, pair, unique_number())
    # There are far fewer different cases of this kind.
    if rng.random() < 0.25:
        yield from envelopes.compare(rng, pair, unique_number())
    if rng.random() < 0.2:
        yield from streamed_lists.compare(rng, pair, unique_number())


def unique_number():
    """Names keys and leases. It does not come from the seed, which may run twice on a cluster."""
    return 1 << 61 | secrets.randbits(60)
