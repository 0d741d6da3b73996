time_zone: Europe/Berlin
views:
  energy:
    sql: |
      with counters as (
        select _key, _timestamp, _offset, kwh from readings where kwh > 0
        window w as (partition by _key order by _timestamp, _offset)
        qualify if(lag(kwh) over w <= lead(kwh) over w, kwh between lag(kwh) over w and lead(kwh) over w, true)),
      steps as (
        select _key, _timestamp, if(kwh < lag(kwh) over w / 2, kwh, kwh - lag(kwh) over w) as step,
          epoch(_timestamp - lag(_timestamp) over w) / 3600 as hours
        from counters window w as (partition by _key order by _timestamp, _offset))
      select _key as inverter, _timestamp::date::timestamp as day,
        round(sum(if(step between 0 and 30 * (hours + 1), step, 0)), 3) as kwh
      from steps group by all
    every: 1m
  faults:
    sql: |
      select _key as inverter,
        arg_max_null(celsius::double, (_timestamp, _offset)) as degrees,
        arg_max_null(kwh::double, (_timestamp, _offset)) as counter
      from readings group by all
      having (degrees > 80 or degrees is null or counter is null) and not arg_max(_tombstone, (_timestamp, _offset))
