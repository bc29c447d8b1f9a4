"""Plans: their defaults, and how each chooses its records."""

from __future__ import annotations

import random

import pytest

from dyn_cli.bench.plans import LoadPlan
from dyn_cli.bench.records import Inserted
from dyn_cli.bench.workloads import WORKLOADS, Choice


def test_each_workload_has_its_default_choice_unless_one_is_given():
    put, mixed = LoadPlan(workload=WORKLOADS["put"]), LoadPlan(workload=WORKLOADS["a"])
    assert (put.chosen_by, put.may_overlap) == (Choice.UNIFORM, False)
    assert (mixed.chosen_by, mixed.may_overlap) == (Choice.ZIPF, True)
    given = LoadPlan(workload=WORKLOADS["put"], choice=Choice.ZIPF, overlaps=False)
    assert (given.chosen_by, given.may_overlap) == (Choice.ZIPF, False)


def test_each_value_size_has_its_own_bucket():
    assert LoadPlan(workload=WORKLOADS["put"], value_bytes=1024).bucket_name == "bench-1024"


def test_separate_gives_each_request_in_flight_a_client():
    assert LoadPlan(workload=WORKLOADS["put"]).clients == 1
    assert LoadPlan(workload=WORKLOADS["put"], is_separate=True).clients == 64


@pytest.mark.parametrize(
    ("choice", "sample"),
    [(Choice.UNIFORM, None), (Choice.ZIPF, None), (Choice.LATEST, None), (Choice.UNIFORM, 30)],
)
def test_every_chosen_record_is_prepared(choice, sample):
    plan = LoadPlan(workload=WORKLOADS["put"], records=1_000, choice=choice, sample=sample)
    prepared = plan.prepared_numbers()
    assert len(prepared) == (sample or 1_000)
    choose = plan.chooser(Inserted(1_000), random.Random(1))
    assert all(choose() in prepared for _ in range(500))
