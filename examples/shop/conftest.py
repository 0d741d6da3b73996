pytest_plugins = ["zbroker.testing.pytest_plugin"]
