# Replays one run. Both bridges have the same from, until and speed, so they share a clock.
bridges:
  camera:
    source: topic:camera
    sink: pub:tcp://127.0.0.1:5566
    bind: true
    from: 2026-03-03T14:00
    until: 2026-03-03T14:05
    speed: 1
  control:
    source: topic:control
    sink: pub:tcp://127.0.0.1:5567
    bind: true
    from: 2026-03-03T14:00
    until: 2026-03-03T14:05
    speed: 1
