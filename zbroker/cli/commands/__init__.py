"""One module for each command or group of commands. `zbroker.cli.root` imports a module when its command is called."""
