"""`backup --incremental` and `restore --at`, as users type them."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path
from shutil import copytree, rmtree
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from dyn_cli.framework.failures import ExitStatus
from dynamo_py.backup import cuts
from dynamo_py.backup.chains.chain import read_chain
from dynamo_py.backup.format import (
    CHAIN_FORMAT,
    FORMAT,
    MANIFEST,
    UNFINISHED,
    WAS_RESUMED,
    RegionLag,
    SavedSettings,
    Unfinished,
    document,
)
from dynamo_py.backup.places import Folder
from dynamo_py.backup.reading import read_manifest
from dynamo_py.backup.restore import settings
from dynamo_py.backup.restore.users import UsersReport
from dynamo_py.backup.retention import Series
from dynamo_py.backup.taking import RecordCopier
from dynamo_py.wire.peer.membership import AccessEntry

CHAIN = Path("chain")
FIRST, LAST = CHAIN / "increment-000001", CHAIN / "increment-000002"
RECORDS = "records-000001.jsonl.zst"
STATES = [{"a": b"1", "b": b"1"}, {"a": b"2", "c": b"2"}, {"b": b"3", "c": b"2"}]
ADD = ("backup", CHAIN, "--bucket=carts", "--incremental")


@pytest.fixture(scope="module")
def cluster_options():
    return ["--nodes=1", "--partitions=8"]


@pytest.fixture
def save(dyn_cli, store):
    """Gives the bucket a state, backs it up, and returns the JSON output."""

    def save(state, *options):
        carts, before = store.bucket("carts"), values(store)
        carts.overwrite_many(dict(state.items() - before.items()))
        for key in before.keys() - state.keys():
            carts.delete(key)
        ran = dyn_cli("backup", CHAIN, "--bucket=carts", "--json", *options)
        assert ran.status == 0, ran.err
        return ran.document

    return save


@pytest.fixture
def times(save) -> list[str]:
    return [save(state, "--incremental")["time"] for state in STATES]


def values(store, bucket="carts"):
    return {each.key: each.one() for each in store.bucket(bucket).scan(values=True)}


def files() -> dict[Path, object]:
    return {path: path.is_dir() or path.read_bytes() for path in CHAIN.rglob("*")}


def edit_manifest(folder: Path, **changes) -> None:
    (folder / MANIFEST).write_bytes(document(replace(read_manifest(Folder(folder)), **changes)))


@pytest.mark.slow
def test_every_state_can_be_restored_next_to_the_live_bucket(times, dyn_cli, store):
    checked = dyn_cli("backup", CHAIN, "--check", "--json").document
    assert (checked["keys"], [each["time"] for each in checked["states"]]) == (2, times)
    assert times[1] in dyn_cli("backup", CHAIN, "--check").out
    for number, time in enumerate(times):
        ran = dyn_cli("restore", CHAIN, "--at", time, "--bucket=carts", f"--as=past{number}")
        assert (ran.status, values(store, f"past{number}")) == (0, STATES[number])
    assert dyn_cli("restore", CHAIN, "--verify").status == 0
    plan = dyn_cli("restore", CHAIN, "--at", times[0], "--dry-run", "--replace", "--json").document
    assert (plan["restored"], plan["deleted"], plan["cut"]) == (2, 1, True)
    assert "only an increment" in dyn_cli("restore", LAST).err


def test_wrong_times_are_explained_and_a_state_that_is_no_cut_is_skipped(times, dyn_cli):
    def at(time):
        return dyn_cli("restore", CHAIN, "--dry-run", "--json", "--at", time)

    for time, reason in (("2001-01-01T00:00Z", "no cut at or before"), ("2999-01-01", "future")):
        ran = dyn_cli("restore", CHAIN, "--at", time)
        assert ran.status == ExitStatus.REFUSED
        assert all(each in ran.err for each in (reason, *times))
    assert at("yesterday").status == ExitStatus.USAGE
    ran = at(datetime.fromisoformat(times[1]).astimezone().replace(tzinfo=None).isoformat())
    assert ("local time" in ran.err, ran.document["time"]) == (True, times[1])
    edit_manifest(LAST, cut="", ended=times[2])
    ran = at(datetime.now(UTC).isoformat())
    assert ("not a cut" in ran.err, ran.document["time"]) == (True, times[1])
    assert at(times[2]).document["cut"] is False


@pytest.mark.slow
def test_any_damage_is_found_and_leaves_the_earlier_states_usable(times, dyn_cli):
    copytree(CHAIN, "intact")
    for damage in (
        lambda: (FIRST / RECORDS).write_bytes((FIRST / RECORDS).read_bytes()[::-1]),
        lambda: (LAST / MANIFEST).unlink(),
        lambda: rmtree(FIRST),
        lambda: rmtree(LAST),
        lambda: copytree(FIRST, LAST, dirs_exist_ok=True),
    ):
        copytree("intact", CHAIN, dirs_exist_ok=True)
        damage()
        before = files()
        assert dyn_cli("backup", CHAIN, "--check").status == ExitStatus.ANSWER_IS_NO
        for ran in (dyn_cli(*ADD), dyn_cli("restore", CHAIN, "--merge")):
            assert (ran.status, "increment-00000" in ran.err) == (ExitStatus.REFUSED, True)
        assert files() == before
        assert dyn_cli("restore", CHAIN, "--dry-run", "--at", times[0]).status == 0
    plan = dyn_cli("restore", CHAIN, "--dry-run", "--replace", "--skip-damaged", "--json").document
    assert (plan["time"], plan["deleted"]) == (times[1], 0)


def test_a_backup_of_other_keys_or_another_cluster_is_not_continued(save, dyn_cli):
    save(STATES[0])
    assert "pass --bucket carts" in dyn_cli("backup", CHAIN, "--incremental").err
    edit_manifest(CHAIN, cluster_id="other")
    before, ran = files(), dyn_cli(*ADD)
    assert (ran.status, "another cluster" in ran.err, files()) == (ExitStatus.REFUSED, True, before)


def test_a_backup_of_release_0_3_is_copied_whole_and_gets_the_new_format(save, dyn_cli, store):
    save(STATES[0])
    assert read_manifest(Folder(CHAIN)).format == FORMAT
    edit_manifest(CHAIN, positions={}, cut="")
    store.bucket("carts").delete("a")
    assert "copied whole, because the previous backup has no position" in dyn_cli(*ADD).err
    assert {read_manifest(Folder(each)).format for each in (CHAIN, FIRST)} == {CHAIN_FORMAT}
    assert dyn_cli("restore", CHAIN, "--verify").status == 0
    assert save({}, "--incremental")["copied_partitions"] == []
    assert "no keys of bucket carts" in dyn_cli("restore", CHAIN, "--bucket=carts").err


@pytest.mark.parametrize("states", [({"job": b"1"}, {}), ({}, {"job": b"1"})])
@pytest.mark.parametrize("series", [("--incremental",), ("--keep=9",)], ids=["chain", "series"])
def test_a_bucket_or_prefix_is_rolled_back_to_a_time_without_keys(dyn_cli, store, states, series):
    jobs, orders = store.bucket("jobs"), store.bucket("orders")
    orders.overwrite("1", b"good")
    for state in states:
        store.admin.drop_bucket("jobs")
        jobs.overwrite_many(state)
        taken = dyn_cli("backup", CHAIN, "--json", *series).document
        if not state:
            restore = ("restore", CHAIN, "--at", taken["time"], "--replace", "--force")
    for selection in (["--bucket=jobs"], ["--prefix=job"], ["--bucket=jobs", "--bucket=orders"]):
        jobs.overwrite("job 2", b"bad")
        orders.overwrite("1", b"bad")
        assert dyn_cli(*restore[:4], *selection, "--verify").status == ExitStatus.ANSWER_IS_NO
        ran = dyn_cli(*restore, *selection)
        assert (ran.status, "this state has no keys" in ran.err) == (0, True), ran.err
        assert values(store, "jobs") == {}
    assert values(store, "orders") == {"1": b"good"}


def test_a_name_that_no_state_knows_is_not_emptied(dyn_cli, store):
    store.bucket("orders").overwrite("1", b"good")
    store.admin.set_bucket("declared", ttl=1000)
    assert dyn_cli("backup", CHAIN).status == 0
    for bucket in ("declared", "later"):
        store.bucket(bucket).overwrite("new", b"v")
    restore = ("restore", CHAIN, "--replace", "--force")
    for selection in ("--bucket=later", "--bucket=strong/locks", "--prefix=new"):
        ran = dyn_cli(*restore, selection)
        assert (bool(ran.status), "this backup has no keys" in ran.err) == (True, True)
    assert dyn_cli(*restore, "--bucket=declared").status == 0
    assert (values(store, "declared"), values(store, "later")) == ({}, {"new": b"v"})


def test_every_report_shows_that_a_region_was_behind(times, dyn_cli):
    edit_manifest(FIRST, lag=RegionLag("eu", {}))
    edit_manifest(LAST, lag=RegionLag("us", {"eu": 300.5}))
    fields = {"region": "us", "behind": True, "lag_seconds": {"eu": 300.5}}
    for command in (("backup", CHAIN, "--check"), ("restore", CHAIN, "--merge")):
        ran = dyn_cli(*command, "--json")
        assert "region us was behind eu by at least 5 min\n" in ran.err
        assert f"from region eu may have such writes: `restore --at {times[1]}`" in ran.err
        assert fields.items() <= ran.document.items()
    states = dyn_cli("backup", CHAIN, "--check", "--json").document["states"]
    assert [each["behind"] for each in states] == [False, False, True]
    table = dyn_cli("backup", CHAIN, "--check").out
    assert ("eu, up to date" in table, "us, behind eu by" in table) == (True, True)
    assert "behind" not in dyn_cli("restore", CHAIN, "--dry-run", "--at", times[1]).err
    listed = dyn_cli("restore", CHAIN, "--at", "2001-01-01T00:00Z").err
    assert f"{times[1]}, {times[2]} (region us was not up to date)" in listed


def test_each_state_has_its_own_bucket_properties(dyn_cli, store):
    store.bucket("notes").put("k", b"v")
    times = {}
    for ttl in (1000, 2000):
        store.admin.set_bucket("notes", ttl=ttl)
        ran = dyn_cli("backup", CHAIN, "--bucket=notes", "--incremental", "--json")
        times[ttl] = ran.document["time"]
    statuses = [dyn_cli("restore", CHAIN, "--verify", "--at", at).status for at in times.values()]
    assert statuses == [ExitStatus.ANSWER_IS_NO, 0]


def test_a_past_state_raises_fencing_tokens_above_those_of_later_states(save, dyn_cli, store):
    first, second = (save(state, "--keep=2") for state in STATES[:2])
    edit_manifest(Path(first["folder"]), cluster_id="other")
    assert "different clusters" in dyn_cli("restore", CHAIN, "--at", second["time"]).err
    edit_manifest(Path(second["folder"]), cluster_id="other", token_bound=2**50)
    assert dyn_cli("restore", CHAIN, "--at", first["time"], "--merge").status == 0
    assert store.admin.fencing_token_bound() > 2**50


@pytest.mark.parametrize("options", [["--bucket=rare"], ["--prefix=rare", "--keep=2"]])
def test_every_increment_reports_a_selection_that_has_never_had_keys(dyn_cli, store, options):
    def statuses():
        return {dyn_cli("backup", CHAIN, "--incremental", *options).status for _ in range(2)}

    assert statuses() == {ExitStatus.ANSWER_IS_NO}
    store.bucket("rare").overwrite("rare", b"1")
    assert statuses() == {0}
    store.bucket("rare").delete("rare")
    assert statuses() == {0}


@pytest.mark.slow
def test_a_series_counts_and_deletes_whole_chains(save, dyn_cli, store):
    first, second = (save(state, "--keep=2", "--incremental") for state in STATES[:2])
    assert (second["folder"], second["incremental"]) == (first["folder"], True)
    assert "pass --keep" in dyn_cli(*ADD).err
    save(STATES[2], "--keep=2")
    newer = Path(save(STATES[0], "--keep=2", "--incremental")["folder"])
    assert dyn_cli("restore", CHAIN, "--at", second["time"], "--replace", "--force").status == 0
    assert values(store) == STATES[1]
    (newer / FIRST.name / RECORDS).unlink()
    assert save(STATES[0], "--keep=2")["deleted"] == []
    assert len(save(STATES[0], "--keep=2")["deleted"]) == len(list(CHAIN.iterdir())) == 2


def test_a_backup_that_is_no_cut_does_not_replace_the_last_cut(save, monkeypatch):
    save(STATES[0], "--keep=1")
    with monkeypatch.context() as patch:
        patch.setattr(RecordCopier, "_cut_problem", lambda self: "the replicas restarted")
        assert save(STATES[1], "--keep=1")["deleted"] == []
    assert len(save(STATES[1], "--keep=1", "--incremental")["deleted"]) == 1


def test_a_degraded_increment_does_not_make_the_good_states_before_it_replaceable(save):
    *_, old = (save(state, "--keep=9", "--incremental")["folder"] for state in STATES[:2])
    edit_manifest(Path(old) / FIRST.name, degraded=True)
    newer = read_chain(Folder(Path(old)))
    newer = newer._replace(links=[newer.last])
    manifest = newer.last.manifest
    now = datetime.now(UTC)
    series = Series(Folder(CHAIN), manifest.cluster_id, manifest.scope, now, b"id", print)
    series.delete_old(newer, 1)
    assert series.deleted == []


def test_an_increment_spares_a_full_backup_in_progress_on_another_machine(save):
    manifest = read_manifest(Folder(Path(save(STATES[0], "--keep=2")["folder"])))
    (running := CHAIN / "2027-01-31T020000Z-000002-9f3c").mkdir()
    description = Unfinished(FORMAT, "", manifest.cluster_id, 8, manifest.scope, "now")
    (running / UNFINISHED).write_bytes(document(description))
    save(STATES[1], "--keep=2", "--incremental")
    assert running.exists()
    save(STATES[1], "--keep=2")
    assert not running.exists()


@pytest.mark.parametrize("lost", ["manifest", "content", "increment"])
def test_an_unreadable_state_is_not_silently_replaced_by_an_earlier_one(save, dyn_cli, lost):
    def restore(time):
        return dyn_cli("restore", CHAIN, "--dry-run", "--at", time).status

    first, second = (save(state, "--keep=9") for state in STATES[:2])
    wanted, folder = save(STATES[2], "--keep=9", "--incremental")["time"], Path(second["folder"])
    if lost == "manifest":
        (folder / MANIFEST).unlink()
    elif lost == "content":
        (folder / MANIFEST).write_bytes(b"")
    else:
        edit_manifest(folder, cut="", ended=second["time"])
        rmtree(folder / FIRST.name)
    save(STATES[0], "--keep=9")
    assert restore(wanted) == ExitStatus.REFUSED
    assert restore(first["time"]) == restore(datetime.now(UTC).isoformat()) == 0


def test_a_past_state_lacks_the_access_that_was_revoked_later(dyn_cli, monkeypatch):
    ann, bob = AccessEntry("ann", 0, "user", b"", 1), AccessEntry("bob", 0, "user", b"", 3)
    password, right = AccessEntry("ann", 1, "password", b"", 5, "a"), ("ann", 1, "read", b"")
    times = []
    for access in (
        [ann, bob, password, AccessEntry(*right, 7)],
        [ann, bob._replace(version=9), password._replace(secret="b"), AccessEntry(*right, 11)],
        [],  # Taken by a user who is not an admin.
    ):
        saved = AsyncMock(return_value=(SavedSettings([], access), False))
        monkeypatch.setattr(settings, "saved_settings", saved)
        times.append(dyn_cli("backup", CHAIN, "--incremental", "--json").document["time"])
    restored = AsyncMock(return_value=UsersReport([], [], []))
    monkeypatch.setattr(settings, "restore_users", restored)
    ran = dyn_cli("restore", CHAIN, "--at", times[0], "--merge")
    assert restored.call_args.args[1] == [ann, AccessEntry(*right, 7)]
    assert "user bob is not restored" in ran.err + ran.out


def test_revocations_count_in_an_increment_that_follows_the_next_full_backup(dyn_cli, monkeypatch):
    def save(access, *arguments):
        saved = AsyncMock(return_value=(SavedSettings([], access), False))
        monkeypatch.setattr(settings, "saved_settings", saved)
        return dyn_cli("backup", *arguments, "--json").document

    ann, bob = AccessEntry("ann", 0, "user", b"", 1), AccessEntry("bob", 0, "user", b"", 3)
    old, new = (save([ann, bob], CHAIN, "--keep=9") for _ in range(2))
    save([ann], min(CHAIN.glob("2*")), "--incremental")  # As if `new` were still running.
    restored = AsyncMock(return_value=UsersReport([], [], []))
    monkeypatch.setattr(settings, "restore_users", restored)
    for each in (old, new):
        assert dyn_cli("restore", CHAIN, "--at", each["time"], "--merge").status == 0
        assert restored.call_args.args[1] == [ann]


@pytest.mark.slow
@pytest.mark.parametrize("revoking", [1, 2])
def test_a_resumed_backup_and_an_overlapping_increment_both_revoke(dyn_cli, monkeypatch, revoking):
    ann, bob = AccessEntry("ann", 0, "user", b"", 1), AccessEntry("bob", 0, "user", b"", 3)
    states = [(SavedSettings([], [ann] if n == revoking else [ann, bob]), False) for n in range(3)]
    monkeypatch.setattr(settings, "saved_settings", AsyncMock(side_effect=states))
    first, _ = (dyn_cli("backup", CHAIN, "--keep=9", "--json").document for _ in range(2))
    old, resumed = sorted(CHAIN.glob("2*"))
    increment = dyn_cli("backup", old, "--incremental", "--json").document
    ended = datetime.now(UTC).isoformat()
    edit_manifest(resumed, cut="", cut_problem=WAS_RESUMED, ended=ended)
    restored = AsyncMock(return_value=UsersReport([], [], []))
    monkeypatch.setattr(settings, "restore_users", restored)
    for time in (first["time"], increment["time"], ended):
        assert dyn_cli("restore", CHAIN, "--at", time, "--merge").status == 0
        assert restored.call_args.args[1] == [ann]


@pytest.fixture
def access(monkeypatch) -> list[AccessEntry]:
    """The cluster's current users, which a test can change."""
    entries = [AccessEntry("ann", 0, "user", b"", 1), AccessEntry("bob", 0, "user", b"", 3)]
    saved = AsyncMock(side_effect=lambda *_: (SavedSettings([], list(entries)), False))
    monkeypatch.setattr(settings, "saved_settings", saved)
    return entries


@pytest.fixture
def restored_users(dyn_cli, monkeypatch):
    """Runs a restore, and returns the names of the users that it sends to the cluster."""
    restored = AsyncMock(return_value=UsersReport([], [], []))
    monkeypatch.setattr(settings, "restore_users", restored)

    def restore(*options):
        ran = dyn_cli("restore", CHAIN, "--merge", *options)
        assert ran.status == 0, ran.err
        return [entry.user for entry in restored.call_args.args[1]]

    return restore


def test_revocations_count_in_a_renamed_backup(dyn_cli, access, restored_users):
    first = dyn_cli("backup", CHAIN, "--keep=9", "--json").document
    bob = access.pop()
    Path(dyn_cli("backup", CHAIN, "--keep=9", "--json").document["folder"]).rename(CHAIN / "kept")
    (CHAIN / "notes").mkdir()
    assert restored_users("--at", first["time"]) == ["ann"]
    access.append(bob._replace(version=9))
    last = dyn_cli("backup", CHAIN, "--keep=9", "--json").document
    assert restored_users("--at", last["time"]) == ["ann", "bob"]


def test_revocations_count_after_a_lost_increment(dyn_cli, access, restored_users):
    first, _ = (dyn_cli("backup", CHAIN, "--incremental", "--json").document for _ in range(2))
    access.pop()
    dyn_cli("backup", CHAIN, "--incremental")
    rmtree(FIRST)
    assert restored_users("--skip-damaged") == restored_users("--at", first["time"]) == ["ann"]
    assert "revocations" in dyn_cli("restore", CHAIN, "--dry-run", "--skip-damaged").err


def test_revocations_count_in_an_increment_of_a_lost_backup(dyn_cli, access, restored_users):
    old, new = (dyn_cli("backup", CHAIN, "--keep=9", "--json").document for _ in range(2))
    access.pop()
    dyn_cli("backup", old["folder"], "--incremental")
    Path(old["folder"], MANIFEST).unlink()
    assert restored_users("--at", new["time"]) == ["ann"]


def test_revocations_count_if_the_clock_of_the_cluster_is_ahead(dyn_cli, access, restored_users):
    first = dyn_cli("backup", CHAIN, "--keep=9", "--json").document
    access.pop()
    second = dyn_cli("backup", CHAIN, "--keep=9", "--json").document
    ahead = (datetime.now(UTC) + timedelta(minutes=5)).isoformat()
    edit_manifest(Path(first["folder"]), cut=ahead)
    edit_manifest(Path(second["folder"]), cut="", cut_problem="the replicas restarted")
    assert restored_users("--at", ahead) == ["ann"]


@pytest.mark.parametrize("is_increment", [False, True])
def test_a_backup_lacks_the_access_that_was_revoked_while_it_waited_for_its_cut(
    dyn_cli, access, restored_users, monkeypatch, is_increment
):
    async def revoke_and_take(*arguments, take=cuts._take):
        access.pop()
        return await take(*arguments)

    if is_increment:
        dyn_cli("backup", CHAIN, "--incremental")
    monkeypatch.setattr(cuts, "_take", revoke_and_take)
    assert dyn_cli("backup", CHAIN, "--incremental", "--json").document["cut"]
    assert restored_users() == ["ann"]


def test_revocations_count_in_an_older_chain_if_the_clocks_differ(dyn_cli, access, restored_users):
    old, new = (dyn_cli("backup", CHAIN, "--keep=9", "--json").document for _ in range(2))
    access.pop()
    dyn_cli("backup", old["folder"], "--incremental")
    ahead = (datetime.now(UTC) + timedelta(minutes=5)).isoformat()
    edit_manifest(Path(new["folder"]), cut=ahead)
    edit_manifest(Path(old["folder"], FIRST.name), cut="", cut_problem="the replicas restarted")
    assert restored_users("--at", ahead) == ["ann"]


def test_revocations_count_after_the_clock_of_the_cluster_was_set_back(
    dyn_cli, access, restored_users
):
    first = dyn_cli("backup", CHAIN, "--keep=9", "--json").document
    access.pop()
    dyn_cli("backup", CHAIN, "--keep=9")
    ago, ahead = ((datetime.now(UTC) + timedelta(minutes=n)).isoformat() for n in (-5, 5))
    edit_manifest(Path(first["folder"]), began=ago, ended=ago, cut=ahead)
    assert restored_users("--at", ahead) == ["ann"]


def relocate(folder: Path, how: str) -> Path:
    """Do what an operator might do with a backup, and return its new folder."""
    target = {
        "left": folder,
        "renamed": CHAIN / "kept",
        "suffixed": folder.with_suffix(".hold"),
        "renumbered": folder.with_name(folder.name.replace("Z-000002", "Z-000000")),
        "nested": CHAIN / "forever" / "2027" / folder.name,
        "inside": min(CHAIN.iterdir()) / folder.name,
        "linked": Path("other-disk").absolute(),
    }[how]
    target.parent.mkdir(parents=True, exist_ok=True)
    folder.rename(target)
    if how == "linked":
        folder.symlink_to(target)
    return target


@pytest.mark.slow
@pytest.mark.parametrize("how", ["renamed", "suffixed", "renumbered", "nested", "inside", "linked"])
def test_a_relocated_backup_still_counts(dyn_cli, access, restored_users, how):
    first, second = (dyn_cli("backup", CHAIN, "--keep=9", "--json").document for _ in range(2))
    access.pop()
    last = dyn_cli("backup", second["folder"], "--incremental", "--json").document
    relocate(Path(second["folder"]), how)
    (CHAIN / "cycle").symlink_to(".")
    for time in (each["time"] for each in (first, second, last)):
        assert (
            dyn_cli("restore", CHAIN, "--dry-run", "--at", time, "--json").document["time"] == time
        )
        assert restored_users("--at", time) == ["ann"]


@pytest.mark.parametrize("how", ["left", "renamed", "nested", "linked"])
@pytest.mark.parametrize("lost", ["*.json*", MANIFEST, "increment-000001", "increment-000002"])
def test_a_damaged_backup_is_never_passed_over(dyn_cli, how, lost):
    first, second = (dyn_cli("backup", CHAIN, "--keep=9", "--json").document for _ in range(2))
    for _ in range(2):
        dyn_cli("backup", second["folder"], "--incremental")
    for path in relocate(Path(second["folder"]), how).glob(lost):
        rmtree(path) if path.is_dir() else path.unlink()
    ran = dyn_cli("restore", CHAIN, "--dry-run", "--at", datetime.now(UTC).isoformat())
    assert "nothing was restored" in ran.err
    ran = dyn_cli("restore", CHAIN, "--dry-run", "--at", first["time"])
    assert ran.status == 0
    assert "revocations" in ran.err


@pytest.mark.parametrize("name", ["", "archive"])
def test_a_backup_on_a_missing_disk_is_not_passed_over(dyn_cli, name):
    _, second = (dyn_cli("backup", CHAIN, "--keep=9", "--json").document for _ in range(2))
    rmtree(relocate(Path(second["folder"]), "linked"))
    if name:
        Path(second["folder"]).rename(CHAIN / name)
    ran = dyn_cli("restore", CHAIN, "--dry-run", "--at", datetime.now(UTC).isoformat())
    assert "nothing was restored" in ran.err


def test_a_renamed_backup_of_another_cluster_makes_the_time_ambiguous(dyn_cli):
    _, second = (dyn_cli("backup", CHAIN, "--keep=9", "--json").document for _ in range(2))
    edit_manifest(relocate(Path(second["folder"]), "renamed"), cluster_id="other")
    assert "different clusters" in dyn_cli("restore", CHAIN, "--at", second["time"]).err


def test_an_original_is_preferred_to_its_copies(dyn_cli):
    taken = dyn_cli("backup", CHAIN, "--keep=9", "--json").document
    folder = Path(taken["folder"])
    for copy in ("z", f"{folder.name}.copy", f"zz/{folder.name}"):
        copytree(folder, CHAIN / copy)
    assert f"from {folder}\n" in dyn_cli("restore", CHAIN, "--dry-run", "--at", taken["time"]).err


@pytest.mark.parametrize("lost", ["settings.json", f"{FIRST.name}/settings.json"])
def test_a_partial_copy_does_not_hide_a_complete_backup(dyn_cli, lost):
    for _ in range(2):
        dyn_cli("backup", CHAIN / "kept", "--incremental")
    (copytree(CHAIN / "kept", CHAIN / "kept.bak") / lost).unlink()
    (CHAIN / "records-202701.jsonl").touch()
    (CHAIN / "config").mkdir()
    (CHAIN / "config" / "settings.json").write_text("{}")
    ran = dyn_cli("restore", CHAIN, "--dry-run", "--at", datetime.now(UTC).isoformat())
    assert ran.status == 0, ran.err
    assert f"from {CHAIN / 'kept' / FIRST.name}" in ran.err


def deny_reading(monkeypatch, folder):
    def open_elsewhere(place, name, real=Folder.open):
        if str(place) == folder:
            raise PermissionError("archived")
        return real(place, name)

    monkeypatch.setattr(Folder, "open", open_elsewhere)


def test_an_archived_backup_does_not_block_a_newer_backup(dyn_cli, monkeypatch):
    old, _ = (dyn_cli("backup", CHAIN, "--keep=9", "--json").document for _ in range(2))
    deny_reading(monkeypatch, old["folder"])
    ran = dyn_cli("restore", CHAIN, "--dry-run", "--at", datetime.now(UTC).isoformat())
    assert ran.status == 0
    assert "archived" in ran.err


def test_a_lost_manifest_is_noticed_in_a_store_that_forbids_deleting(dyn_cli, monkeypatch):
    dyn_cli("backup", CHAIN, "--keep=9")
    with monkeypatch.context() as patch:
        patch.setattr(Folder, "remove", Mock(side_effect=PermissionError))
        folder = Path(dyn_cli("backup", CHAIN, "--keep=9", "--json").document["folder"])
    (folder / MANIFEST).unlink()
    ran = dyn_cli("restore", CHAIN, "--dry-run", "--at", datetime.now(UTC).isoformat())
    assert "nothing was restored" in ran.err
    for _ in range(3):
        assert "left alone" in dyn_cli("backup", CHAIN, "--keep=9").err
    assert (folder / "unfinished.json").exists()


def test_a_chain_with_later_increments_is_not_replaced(dyn_cli):
    old, _ = (dyn_cli("backup", CHAIN, "--keep=2", "--json").document for _ in range(2))
    dyn_cli("backup", old["folder"], "--incremental")
    deleted = [dyn_cli("backup", CHAIN, "--keep=2", "--json").document["deleted"] for _ in range(2)]
    assert list(map(len, deleted)) == [0, 2]


@pytest.mark.parametrize("lost", [f"a/{FIRST.name}/{MANIFEST}", f"a/{MANIFEST}"])
def test_a_diverged_copy_does_not_stand_in_for_a_lost_state(dyn_cli, lost):
    dyn_cli("backup", CHAIN / "a", "--incremental")
    copytree(CHAIN / "a", "copy")
    for folder in (Path("copy").rename(CHAIN / "a" / "copy"), CHAIN / "a"):
        assert dyn_cli("backup", folder, "--incremental").status == 0
    (CHAIN / lost).unlink()
    for folder in (CHAIN, CHAIN / "a"):
        ran = dyn_cli("restore", folder, "--dry-run", "--at", datetime.now(UTC).isoformat())
        assert ran.status == ExitStatus.REFUSED


@pytest.mark.parametrize("names", [[], ["increment-000001.done"]])
def test_a_folder_without_data_is_reported_and_kept_if_it_proves_a_loss(dyn_cli, names):
    first, second = (dyn_cli("backup", CHAIN, "--keep=9", "--json").document for _ in range(2))
    rmtree(folder := Path(second["folder"]))
    folder.mkdir()
    for name in names:
        (folder / name).touch()
    assert "revocations" in dyn_cli("restore", CHAIN, "--dry-run", "--at", first["time"]).err
    dyn_cli("backup", CHAIN, "--keep=9")
    assert folder.exists() == bool(names)


def test_a_denied_increment_does_not_hide_its_chain(dyn_cli, access, restored_users, monkeypatch):
    first = dyn_cli("backup", CHAIN, "--keep=9", "--json").document
    access.pop()
    second = dyn_cli("backup", CHAIN, "--keep=9", "--json").document
    dyn_cli("backup", second["folder"], "--incremental")
    deny_reading(monkeypatch, f"{second['folder']}/{FIRST.name}")
    for each in (first, second):
        assert restored_users("--at", each["time"]) == ["ann"]


@pytest.mark.parametrize("folder", [CHAIN, CHAIN / "renamed"], ids=str)
@pytest.mark.parametrize("suffix", ["", ".gz"])
def test_a_backup_without_a_readable_manifest_is_noticed_at_any_level(
    dyn_cli, store, folder, suffix
):
    store.bucket("carts").overwrite("a", b"1")
    older, newer = (dyn_cli("backup", each, "--json").document for each in ("older", folder))
    (folder / MANIFEST).unlink()
    for path in list(folder.iterdir()):
        path.rename(f"{path}{suffix}")
    Path("older").rename(CHAIN / "older")
    assert "nothing was restored" in dyn_cli("restore", CHAIN, "--at", newer["time"]).err
    assert dyn_cli("restore", CHAIN, "--dry-run", "--at", older["time"]).status == 0


@pytest.mark.parametrize("is_lone_increment", [False, True])
def test_the_remains_of_an_older_chain_do_not_block_a_restore(dyn_cli, is_lone_increment):
    for name in ("old", "old", "new"):
        dyn_cli("backup", CHAIN / name, "--incremental")
    if is_lone_increment:
        copytree(CHAIN / "old" / FIRST.name, CHAIN / "old" / f"{FIRST.name}.bak")
    else:
        (CHAIN / "old" / MANIFEST).unlink()
    ran = dyn_cli("restore", CHAIN, "--dry-run", "--at", datetime.now(UTC).isoformat())
    assert ran.status == 0, ran.err
    assert f"from {CHAIN / 'new'}" in ran.err


def test_the_error_for_a_damaged_unfinished_increment_names_its_folder(dyn_cli, save):
    save(STATES[0])
    FIRST.mkdir()
    (FIRST / UNFINISHED).touch()
    assert f"remove the unfinished backup {FIRST}" in dyn_cli(*ADD).err
    rmtree(FIRST)
    assert dyn_cli(*ADD).status == 0


@pytest.mark.parametrize("folder", [CHAIN, CHAIN / "own"], ids=str)
def test_another_clusters_backup_never_stands_in_for_a_lost_one(dyn_cli, folder):
    dyn_cli("backup", "other")
    times = [dyn_cli("backup", folder, "--incremental", "--json").document["time"] for _ in "12"]
    edit_manifest(Path("other").rename(CHAIN / "other"), cluster_id="other")
    (folder / MANIFEST).unlink()
    for time in times:
        assert "different clusters" in dyn_cli("restore", CHAIN, "--at", time).err


@pytest.mark.slow
def test_a_misplaced_increment_does_not_make_its_chain_look_older(dyn_cli):
    for name in ("old", "old", "new", "new"):
        last = dyn_cli("backup", CHAIN / name, "--incremental", "--json").document
    copytree(CHAIN / "old" / FIRST.name, CHAIN / "new" / FIRST.name, dirs_exist_ok=True)
    assert "nothing was restored" in dyn_cli("restore", CHAIN, "--at", last["time"]).err


@pytest.mark.slow
@pytest.mark.parametrize("year", [2020, 2099])
def test_a_folders_date_does_not_outweigh_its_increments(dyn_cli, year):
    folder = CHAIN / f"{year}-01-01T000000Z-000001-abcd.moved"
    dyn_cli("backup", CHAIN / "old")
    lost, _ = (dyn_cli("backup", folder, "--incremental", "--json").document for _ in range(2))
    (folder / MANIFEST).unlink()
    assert "nothing was restored" in dyn_cli("restore", CHAIN, "--at", lost["time"]).err
