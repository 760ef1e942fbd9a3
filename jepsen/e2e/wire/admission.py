"""Compares which requests get in, and with which result.

A case takes a valid request (`valid_calls.py`), applies a few variations (`vary_*.py`), and sends
it among valid requests on one connection. If the clusters differ, each variation is tried alone, so
that the difference gets the name of the one that causes it.
"""

import random
from dataclasses import dataclass, replace

import valid_calls
import vary_grpc
import vary_headers
import vary_http1
import vary_http2
import vary_json
from sides import Comparison
from variations import Observation, Route, Variation, valid_request

CASES_PER_SEED = 8
# The chance that a request gets a variation of a group.
GROUP_CHANCE = 0.45

# etcd serves each of these with other code. The weights follow the real clients.
ROUTE_WEIGHTS = {
    Route("gRPC", alpn=None, is_http2=True, is_grpc=True): 4,
    Route("gRPC with TLS", alpn="h2", is_http2=True, is_grpc=True): 2,
    Route("HTTP/2 with TLS", alpn="h2", is_http2=True, is_grpc=False): 1,
    Route("HTTP/1", alpn=None, is_http2=False, is_grpc=False): 4,
    Route("HTTP/1 with TLS", alpn="http/1.1", is_http2=False, is_grpc=False): 1,
}


@dataclass(frozen=True)
class Choice:
    variation: Variation
    # Makes the variation do the same whenever it is applied.
    seed: int


@dataclass(frozen=True)
class Case:
    route: Route
    member: int
    call: valid_calls.Call
    choices: list
    # The valid call that shares the connection.
    neighbour: valid_calls.Call
    # "varied" or "valid" for each request of the connection.
    sequence: list

    def request(self, kind):
        form = transport(self.route).Form()
        if kind == "valid":
            return valid_request(self.route, self.neighbour, form)
        request = valid_request(self.route, self.call, form)
        for choice in self.choices:
            choice.variation.apply(request, random.Random(choice.seed))
        return request


def run(rng, pair):
    for side in pair:
        valid_calls.write_keys(side.members[0])
    for _ in range(CASES_PER_SEED):
        case = draw_case(rng)
        comparison = compare(case, pair)
        if comparison.ours == comparison.theirs or len(case.choices) == 1:
            yield comparison
            continue
        alone = [compare(replace(case, choices=[choice]), pair) for choice in case.choices]
        causes = [it for it in alone if it.ours != it.theirs]
        yield from causes or [comparison]


def transport(route):
    return vary_http2 if route.is_http2 else vary_http1


def draw_case(rng):
    [route] = rng.choices(list(ROUTE_WEIGHTS), ROUTE_WEIGHTS.values())
    pages = [] if route.is_grpc else [valid_calls.page_call]
    call = rng.choice(valid_calls.API_CALLS + pages)(rng)
    sequence = ["valid"] * rng.choice([0, 0, 1, 2]) + ["varied"]
    if route.is_http2:
        # Later requests depend on the HPACK table that the varied one has left.
        sequence += rng.choice([[], ["valid"], ["varied"]])
    return Case(
        route=route,
        member=rng.randrange(3),
        call=call,
        choices=draw_choices(rng, valid_request(route, call, transport(route).Form())),
        neighbour=valid_calls.range_call(rng),
        sequence=sequence,
    )


def draw_choices(rng, request):
    # NB: The body comes first, because a variation of the headers uses its length.
    groups = []
    if request.call.json is not None:
        groups.append(vary_grpc.BODY if request.route.is_grpc else vary_json.BODY)
    groups += [vary_headers.TARGET, vary_headers.HEADERS, *transport(request.route).GROUPS]

    choices = []
    while not choices:
        for group in groups:
            applicable = [it for it in group.variations if it.is_applicable(request)]
            if applicable and rng.random() < GROUP_CHANCE:
                choices.append(Choice(rng.choice(applicable), rng.getrandbits(32)))
    return choices


def compare(case, pair):
    ours = observe(case, pair.ours)
    theirs = observe(case, pair.theirs)
    variations = [choice.variation for choice in case.choices]
    if not theirs[-1].is_served and any(it.may_be_tolerated for it in variations):
        served = len(theirs) - 1
        ours = ours[:served]
        theirs = theirs[:served]
    name = "+".join(it.name for it in variations)
    description = f"{case.route.name}, requests {case.sequence}: {case.request('varied')}"
    return Comparison(name, description, ours, theirs)


def observe(case, side):
    """Returns an observation for each request, up to the first one that is not served."""
    protocol = transport(case.route)
    socket = side.members[case.member].connect(case.route.alpn)
    observations = []
    with protocol.connect(socket, case.request("varied").form) as connection:
        for kind in case.sequence:
            try:
                observations.append(protocol.exchange(connection, case.request(kind)))
            except OSError as error:
                observations.append(Observation(False, remark=str(error)))
            if not observations[-1].is_served:
                break
    return observations
