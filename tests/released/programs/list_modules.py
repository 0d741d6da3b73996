"""Prints the name of each module of whichever release runs it."""

from pathlib import Path

import zbroker

package = Path(zbroker.__file__).parent
for file in sorted(package.rglob("*.py")):
    name = ".".join(file.relative_to(package.parent).with_suffix("").parts)
    if file.stem != "__main__":
        print(name.removesuffix(".__init__"))
