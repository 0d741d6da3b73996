"""Has Apprise load only the plugins that the URLs need. All of them together take 20 MiB."""

from __future__ import annotations

import contextlib
import tempfile
from pathlib import Path
from typing import Any

from apprise import NotificationManager

PLUGINS = {
    "discord": "discord",
    "form": "custom_form",
    "gotify": "gotify",
    "json": "custom_json",
    "mailto": "email",
    "mmost": "mattermost",
    "ntfy": "ntfy",
    "pover": "pushover",
    "slack": "slack",
    "syslog": "syslog",
    "tgram": "telegram",
    "workflow": "workflows",
    "xml": "custom_xml",
}
"""The modules of the usual services, by scheme. Apprise itself learns a module's schemes only by importing it."""


def load_plugin(scheme: str) -> None:
    """Loads the plugin for a scheme, or all plugins if it is not one of the usual ones."""
    manager: Any = NotificationManager()  # type: ignore[no-untyped-call]
    if module := PLUGINS.get(scheme.removesuffix("s")):
        # Apprise takes the names of the modules from a folder, and imports them from its own package.
        with contextlib.suppress(OSError), tempfile.TemporaryDirectory() as folder:
            Path(folder, module).touch()
            manager.load_modules(folder)
            if scheme in manager:
                return
    manager.load_modules()
