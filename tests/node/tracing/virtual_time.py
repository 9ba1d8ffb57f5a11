"""Traces whose times and files follow the virtual clock."""

import trio

from dep2p.node.tracing.settings import TraceSettings

HOUR_S = 1_700_002_800
"""A full hour of Unix time."""


async def start_traces(nodes, place, *, at_s=HOUR_S, **settings):
    began = trio.current_time()
    clock = trio.lowlevel.current_clock()

    def wall():
        return at_s + clock.current_time() - began

    for node in nodes:
        node.tracer._wall = node.tracer.log._wall = wall
        for services in node.all_services():
            services.clocks.set_wall(wall)
        await node.tracer.start(place, TraceSettings(**settings))
        files = node.tracer._run.files
        files._clock, files._file.opened_s = wall, wall()
