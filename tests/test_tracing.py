"""The spans, as OpenTelemetry's SDK exports them."""

import asyncio

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from aioelect import FencedLock, Scheduler
from aioelect.testing import Faults, MemoryStore, virtual_time
from aioelect.tracing import Tracing


def recorder() -> tuple[TracerProvider, InMemorySpanExporter]:
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return provider, exporter


@virtual_time
async def test_lock_spans_are_children_of_the_current_span() -> None:
    provider, exporter = recorder()
    tracing = Tracing(provider)
    with provider.get_tracer("app").start_as_current_span("request"):
        async with FencedLock(MemoryStore(), "a", listeners=[tracing]) as term:
            assert tracing.span_of(term).is_recording()
    waited, held, request = exporter.get_finished_spans()
    assert (waited.name, held.name) == ("aioelect.acquire", "aioelect.term")
    assert waited.parent == held.parent == request.context
    assert held.status.is_ok and held.attributes and held.attributes["aioelect.token"] == term.token


@virtual_time
async def test_lost_lock_sets_an_error_status_on_its_span() -> None:
    provider, exporter = recorder()
    faults = Faults(MemoryStore())
    term = await FencedLock(faults, "a", listeners=[Tracing(provider)]).acquire()
    await faults.lose(term)
    await term.release()
    assert exporter.get_finished_spans()[-1].status.description == "taken"


@virtual_time
async def test_span_of_a_failed_job_records_the_exception() -> None:
    provider, exporter = recorder()
    scheduler = Scheduler(MemoryStore(), "shop", listeners=[Tracing(provider)])

    @scheduler.job(1)
    async def work() -> None:
        raise ValueError

    async with scheduler.running():
        await asyncio.sleep(2)
    span = next(span for span in exporter.get_finished_spans() if span.name == "aioelect.job")
    assert (span.status.description, span.events[0].name) == ("failed", "exception")
