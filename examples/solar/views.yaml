time_zone: Europe/Berlin
views:
  energy:
    sql: |
      select _key as inverter, _timestamp::date as day,
        round(sum(if(kwh < 0.9 * previous, kwh, kwh - previous)), 3) as kwh
      from (
        select _key, _timestamp, kwh,
          lag(kwh) over (partition by _key order by _timestamp, _offset) as previous
        from readings where kwh > 0)
      group by all
    every: 1m
  hot:
    sql: |
      select _key as inverter, arg_max(celsius::double, (_timestamp, _offset)) as latest
      from readings group by all having latest > 80
