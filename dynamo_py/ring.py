"""Re-exports this project's `ring` package, even if another module has the same name.

See `dynamo_py.own_packages`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ring import *
else:
    from dynamo_py.own_packages import own_package

    _package = own_package("ring")
    __all__ = _package.__all__
    globals().update({name: getattr(_package, name) for name in __all__})
