"""The steps through which the page leads a visitor."""

from __future__ import annotations

from shopping_cart.web.story import GuidedStory


def test_the_visitor_is_led_from_the_cut_to_one_merged_version():
    story = GuidedStory()
    assert story.next_step(0, versions=1, are_equal=True) == "cut"
    story.cut()
    assert story.next_step(1, versions=1, are_equal=True) == "change"
    story.change("phone")
    assert story.next_step(2, versions=2, are_equal=False) == "change"
    story.change("laptop")
    assert story.next_step(3, versions=2, are_equal=False) == "join"
    story.join(4)
    assert story.next_step(4.5, versions=2, are_equal=False) == "meet"
    assert story.next_step(5.5, versions=2, are_equal=True) == "merge"
    assert story.next_step(9, versions=1, are_equal=True) == "done"
    assert story.met_after_s == 1.5


def test_with_one_changed_cart_there_is_nothing_to_merge_and_the_first_step_comes_again():
    story = GuidedStory()
    story.cut()
    story.change("phone")
    story.join(0)
    assert story.next_step(1, versions=1, are_equal=True) == "cut"
    assert story.met_after_s == 1


def test_changes_while_the_network_is_whole_do_not_count():
    story = GuidedStory()
    story.change("phone")
    story.change("laptop")
    assert story.next_step(0, versions=1, are_equal=True) == "cut"
