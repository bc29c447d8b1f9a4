"""A region drops its proposals only when another region has opened as the home."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import MagicMock

from dynamo_py.background.regions.home.service import HomeService
from dynamo_py.wire.region_entries import HomeState, HomeTerm
from planted_bugs import with_planted_bugs


@with_planted_bugs
def test_only_the_opening_of_another_region_drops_the_proposals():
    service = HomeService.__new__(HomeService)
    service._strong = MagicMock()
    service._fencing = MagicMock()
    service._proposals = proposals = MagicMock(home=HomeState())
    proposals.undecided.return_value = [(3, b"key")]

    def open_home(term: HomeTerm) -> None:
        regions = SimpleNamespace(home_state=HomeState(opened=term), deciding=term.region)
        service._on_view(SimpleNamespace(region="eu", regions=regions))

    open_home(HomeTerm(1, "eu"))
    proposals.drop.assert_not_called()
    open_home(HomeTerm(2, "us"))
    proposals.drop.assert_called_once_with(3)
