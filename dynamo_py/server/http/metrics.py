"""Renders a node's metrics in the Prometheus text format.

This module is imported lazily, because the Prometheus library is slow to load.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate

from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from dynamo_py.runtime.observability.histogram import BOUNDS_S, Histogram
from dynamo_py.runtime.observability.table_usage import TableUsage
from dynamo_py.server.http.metric_texts import METRIC_TEXTS
from dynamo_py.server.http.protocol.exchange import HttpResponse

PREFIX = "dynamo_"
"""The prefix of every metric name."""


def exposition(
    metrics: Mapping[str, float],
    histograms: Mapping[str, Mapping[str, Histogram]],
    tables: Sequence[TableUsage],
) -> HttpResponse:
    """Return the ``/metrics`` response for these metrics, histograms and tables."""
    registry = CollectorRegistry()
    registry.register(_Metrics(metrics))
    registry.register(_Histograms(histograms))
    registry.register(_Tables(tables))
    return HttpResponse(200, generate_latest(registry), {"Content-Type": CONTENT_TYPE_LATEST})


class _Metrics(Collector):
    """A Prometheus collector for a node's metrics. Names that end in ``_total`` are counters, and
    all others are gauges."""

    def __init__(self, metrics: Mapping[str, float]) -> None:
        self._metrics = metrics

    def collect(self) -> Iterator[Metric]:
        """Yield one counter or gauge for each metric name."""
        for name, value in sorted(self._metrics.items()):
            documentation = METRIC_TEXTS.get(name, name)
            if name.endswith("_total"):
                yield CounterMetricFamily(PREFIX + name, documentation, value=value)
            else:
                yield GaugeMetricFamily(PREFIX + name, documentation, value=value)


class _Histograms(Collector):
    """A Prometheus collector for a node's histograms. A histogram that is kept separately for each
    operation gets an ``operation`` label."""

    def __init__(self, histograms: Mapping[str, Mapping[str, Histogram]]) -> None:
        self._histograms = histograms

    def collect(self) -> Iterator[Metric]:
        """Yield one histogram family for each metric name."""
        bounds = [*map(str, BOUNDS_S), "+Inf"]
        for name, by_operation in sorted(self._histograms.items()):
            has_operations = any(by_operation)  # Otherwise, the only key is "".
            labels = ["operation"] if has_operations else []
            metric = HistogramMetricFamily(PREFIX + name, METRIC_TEXTS[name], labels=labels)
            for operation, histogram in by_operation.items():
                buckets = list(zip(bounds, accumulate(histogram.counts), strict=True))
                metric.add_metric([operation] if labels else [], buckets, histogram.sum_s)
            yield metric


class _Tables(Collector):
    """A Prometheus collector for the sizes and the bounds of a node's caches and tables."""

    def __init__(self, tables: Sequence[TableUsage]) -> None:
        self._tables = tables

    def collect(self) -> Iterator[Metric]:
        """Yield two gauges with the same labels, so that a query can divide them."""
        used, limit = (
            GaugeMetricFamily(PREFIX + name, METRIC_TEXTS[name], labels=["table", "unit"])
            for name in ("table_used", "table_limit")
        )
        for each in self._tables:
            used.add_metric([each.table, each.unit], each.used)
            limit.add_metric([each.table, each.unit], each.limit)
        yield from (used, limit)
