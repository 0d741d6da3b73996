name: Bug report
description: Something does not work as the manual says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        Leave out key files, passwords and backups.
        Do not describe a vulnerability here: SECURITY.md says how to report it privately.
  - type: textarea
    id: fault
    attributes:
      label: What happened, and what did you expect?
      description: Include the commands or the program. With `ZBROKER_DEBUG=1`, a command shows its error's traceback.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `zbroker --version`, and the commit that you installed.
    validations:
      required: true
  - type: input
    id: system
    attributes:
      label: System
      description: The operating system and the version of Python, for the nodes and for the client.
  - type: textarea
    id: status
    attributes:
      label: The cluster's status
      description: The output of `zbroker cluster status`, even if it is an error.
      render: text
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: The nodes' logs around the time of the fault.
      render: text
