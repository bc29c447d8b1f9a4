"""Tells a replica that is late from one that is silent. The caller passes in the time.

A fallback helps if a replica has stopped. If the replica is only working through a backlog, the
other nodes are usually busy too, and asking them would add to the overload.
"""

from __future__ import annotations

import math


class Backlogs(dict[bytes, tuple[float, float]]):
    """For each node's latest successful reply, when its request was sent and when it arrived.

    A reply after its request's timeout never arrives here, so a hopeless backlog counts as silence.
    """

    def is_advancing(self, node: bytes, asked_s: float, since_s: float) -> bool:
        """Return whether ``node`` is still working towards a request that was sent at ``asked_s``.

        It must have answered an earlier request since ``since_s``. If it has answered a later one,
        the request is stuck, for example behind a slow disk read.
        """
        sent_s, answered_s = self.get(node, (math.inf, -math.inf))
        return sent_s <= asked_s and answered_s > since_s
