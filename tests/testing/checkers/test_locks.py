"""Two holders at once are found, and tokens that do not rise."""

from __future__ import annotations

from dynamo_py.testing.checkers.locks import (
    Held,
    check_leases,
    check_locks,
    check_tokens_are_steady,
)


def test_one_holder_after_the_other_is_right():
    assert check_locks("night", [Held("b", 2, 3.0, 4.0), Held("a", 1, 1.0, 3.0)]) == []


def test_a_lease_that_begins_while_another_one_holds_is_found():
    leases = [Held("a", 1, 1.0, 9.0), Held("b", 2, 2.0, 3.0), Held("c", 3, 4.0, 5.0)]
    assert check_locks("night", leases) == [
        "night: two held it: a with token 1 from 1.000 to 9.000 s,"
        " b with token 2 from 2.000 to 3.000 s",
        "night: two held it: a with token 1 from 1.000 to 9.000 s,"
        " c with token 3 from 4.000 to 5.000 s",
    ]


def test_a_token_that_does_not_rise_is_found():
    leases = [Held("a", 2, 1.0, 2.0), Held("b", 2, 3.0, 4.0), Held("c", 1, 5.0, 6.0)]
    assert [line.partition(":")[2][:24] for line in check_locks("night", leases)] == [
        " the token did not rise:",
        " the token did not rise:",
    ]


def test_a_renewal_that_succeeds_while_another_holds_the_lock_is_found():
    successor = Held("b", 2, 3.0, 5.0)
    assert check_leases("night", [Held("a", 1, 1.0, 2.5, renewed_s=1.5), successor]) == []
    (line,) = check_leases("night", [Held("a", 1, 1.0, 2.0, renewed_s=4.0), successor])
    assert "was renewed at 4.000 s, while b" in line


def test_time_that_is_left_after_a_release_is_found():
    (line,) = check_leases("night", [Held("a", 1, 1.0, 2.0, left_after_release_s=0.5)])
    assert "0.500 s left after release" in line


def test_tokens_may_jump_to_a_new_ballot_but_not_again_and_again():
    assert check_tokens_are_steady("night", [1, 3, 2**40, 2**40 + 2]) == []
    assert check_tokens_are_steady("night", [ballot << 40 for ballot in range(5)])
