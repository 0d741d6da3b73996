-- Each line is a query, or else a select list over the table m of test_idioms.py.
extract(second from _timestamp), extract(milliseconds from _timestamp), extract(microseconds from _timestamp)
extract(dow from _timestamp), extract(isodow from _timestamp), extract(doy from _timestamp), extract(week from _timestamp), extract(isoyear from _timestamp), extract(quarter from _timestamp), extract(century from _timestamp), extract(decade from _timestamp)
extract(timezone from _timestamp), extract(timezone_hour from _timestamp), extract(julian from _timestamp)
extract(epoch from _timestamp::timestamp), extract(epoch from _timestamp::date)
extract(epoch from interval '1 year 1 month'), extract(hour from interval '30 hours'), extract(second from interval '90.5 seconds')
_timestamp - lag(_timestamp) over (order by _timestamp)
(_timestamp - timestamptz '2026-01-01')::text
age(_timestamp, timestamptz '2026-01-01')
extract(epoch from age(_timestamp, timestamptz '2026-03-28'))
date_trunc('week', _timestamp), date_trunc('day', _timestamp), date_trunc('quarter', _timestamp)
date_trunc('hour', _timestamp)
date_trunc('minute', _timestamp), date_trunc('second', _timestamp)
date_trunc('milliseconds', _timestamp)
date_trunc('month', _timestamp::date)
date_trunc('day', _timestamp::timestamp)
date_trunc('hour', _timestamp - timestamptz '2026-01-01')
_timestamp::time
_timestamp::timestamp::time
date(_timestamp), _timestamp::text, _timestamp::timestamp(0), _timestamp::timestamp::text
_timestamp::timestamp(3)
_timestamp at time zone 'EST'
_timestamp at time zone 'Etc/GMT+2'
_timestamp at time zone 'UTC' at time zone 'America/New_York', timezone('utc', _timestamp)
_timestamp + interval '1 day', _timestamp + '1 hour', _timestamp - interval '1 month', _timestamp + n * interval '1 minute'
_timestamp - '1 hour'::interval * 1.5, _timestamp + watts * interval '1 second'
_timestamp + interval '1.5 days', _timestamp + interval '1h30m'
_timestamp + interval '1' day, _timestamp + (n || ' minutes')::interval
_timestamp + interval '1.5' hour
_timestamp + interval '5 m'
_timestamp - '2026-01-01'
_timestamp::date - date '2026-01-01', _timestamp::date + 1, _timestamp::date + interval '1 hour'
interval '1 hour' / 7, interval '1 day' / 2, interval '1 month' * 0.5
to_timestamp(s), to_timestamp(s / 1000.0)
iso::timestamptz, iso::timestamp, iso::date
timestamptz '2026-10-25 02:30', timestamptz '2026-03-29 02:30'
watts::int, n::float / 3, n % 3, mod(n, 3), watts::numeric % 2
n ^ 2, power(n, 2), sqrt(abs(n)), log(abs(n)), ln(abs(n)), log(2, abs(n)), exp(1), cbrt(n)
-2 ^ 2, 2 ^ 3 ^ 2
n & 3, n | 3, abs(n) << 2, n >> 1, ~n
watts::text, watts || ' W', (watts * 4)::text, concat(watts, 'W')
watts::float8::text, watts::float8 || '', concat(watts::float8, 'x')
round(watts::numeric, 1)::text, round(watts::numeric, 2) || ' W'
extract(hour from _timestamp)::text, floor(extract(hour from _timestamp) / 2)::text, '' || 2.0
watts::numeric(10,2), watts::numeric(10,2)::text, watts::real, watts::numeric(10)
ok::text, ok::int, ok || ''
name::varchar(3)
name::char(3)
name::character varying, name::char  varying, name::varchar
greatest(watts, 0), least(watts, null), nullif(n, 1), coalesce(watts, 0)
name like 'a\_%', name ilike 'A\_%', name not like '%\%%'
name like '%\\%'
name ~ '\d+', name ~* 'OVEN', name !~ '^a'
name = any('{a_1,ab1}')
name = any(array['a_1','ab1']), name <> all(array['a_1'])
n = any('{1,8}'::int[])
name = any('{a_1,ab1}'::text[])
substring(name from '[0-9]+')
substring(name from 2 for 2), substr(name, 2), substring(name, 0, 3)
left(name, 2), right(name, 2), left(name, -1), right(name, -1), lpad(name, 5, '0'), rpad(name, 2, '.')
lpad(name, 9)
trim(name), ltrim(name), trim(both 'a' from name), trim(leading 'a' from name)
btrim(name)
split_part(name, ' ', 1), split_part(name, ' ', 5), split_part(name, '_', -1), position('1' in name), strpos(name, '1'), replace(name, 'a', 'b'), translate(name, 'ab', 'x'), starts_with(name, 'a'), md5(name), ascii(name)
regexp_replace(name, '[a-z]', 'X'), regexp_replace(name, '([a-z])', '<\1>', 'g'), regexp_replace(name, 'O', 'x', 'gi')
regexp_split_to_array(name, ' '), string_to_array(name, ' '), (string_to_array(name, ' '))[1]
array_length(string_to_array(name, ' '), 1), array_to_string(array[1,2], ',')
cardinality(array[1,2])
format('%s: %s', name, n)
concat_ws('-', name, n), name || null, concat(name, null)
concat(n > 2, name), concat_ws('-', n > 2, n), format('%s', n > 2), (n > 2) || name
substr(name, (n - 5)::int), substr(name, (n - 5)::int, 4), to_date('01.01.69', 'DD.MM.YY')
overlay(name placing 'x' from 1)
doc->'a'->>'b', (doc->'a'->>'b')::int, doc->'tags'->>0, doc->'tags'->>-1
doc->'a'
doc::jsonb->>'a.b'
jsonb_array_length(doc->'tags')
json_extract_path_text(doc::json, 'a', 'b')
jsonb_extract_path_text(doc, 'a', 'b')
json_build_object('a', n)
select generate_series(1, 3)
select generate_series(timestamptz '2026-03-28', '2026-03-31', '1 day')
select * from generate_series(timestamptz '2026-03-28', timestamptz '2026-03-31', interval '1 day')
select d from generate_series(timestamptz '2026-03-28', '2026-03-31', '1 day') d
select d from generate_series(1, 3) d
select d::date from generate_series(date '2026-03-28', date '2026-03-31', interval '1 day') as d
select d from generate_series(date '2026-03-28', date '2026-03-31', interval '1 day') as t(d)
select x from unnest(array[1,2]) x
select * from unnest(array[1,2]) with ordinality
select column1 from (values (1,2)) t
select avg(n), sum(n), stddev(watts), variance(watts), corr(n, watts), regr_slope(watts, n), bool_or(ok), count(distinct name), count(*) filter (where ok) from m
select percentile_cont(0.9) within group (order by watts), percentile_disc(0.9) within group (order by watts), percentile_cont(0.5) within group (order by n) from m
select percentile_cont(array[0.1,0.9]) within group (order by watts), percentile_disc(0.5) within group (order by n desc) from m
select percentile_cont(0.33) within group (order by watts::numeric(10,1)) from m
select mode() within group (order by _key), mode() within group (order by n) from m
select string_agg(name, ',' order by _timestamp), array_agg(n order by n), (array_agg(n order by _timestamp desc))[1], string_agg(distinct _key, ',' order by _key) from m
select avg(watts::numeric(10,2)), sum(watts::numeric), max(name), min(name) from m
select distinct on (_key) _key, n from m order by _key, _timestamp desc
select _key, count(*) from m group by 1 order by count desc, 1
select count, max from (select count(*), max(n) from m) t
select _key, sum(n) from m group by rollup(_key) order by 1
select n from m order by n offset 2 rows fetch first 3 rows only
select n from m order by n limit all
select name from m order by name
ntile(4) over (order by n), percent_rank() over (order by n), cume_dist() over (order by n), lag(n, 2, 0) over (order by n), last_value(n) over (order by n)
avg(watts) over (order by _timestamp range between interval '1 hour' preceding and current row)
avg(watts) over (order by _timestamp range between '1 hour' preceding and current row)
name isnull, name is distinct from 'a', ok is true, (n, 1) > (3, 1)
'yes'::boolean, 't'::boolean
to_date('2026-03-01', 'YYYY-MM-DD')
width_bucket(watts, 0, 100, 5)
now() - now(), current_date - current_date, localtimestamp > '2020-01-01', current_timestamp = now()
to_char(_timestamp, 'YYYY-MM-DD HH24:MI:SS.MS'), to_char(_timestamp, 'yyyy-mm-dd"T"hh24:mi:ss.USOF'), to_char(_timestamp, 'IYYY "W"IW ID D W WW Q DDD')
to_char(_timestamp, 'Month MONTH month Mon MON mon Day DAY day Dy DY dy'), to_char(_timestamp, 'FMMonth FMDD, YY FMHH12:MI am PM TMDay FMIW FMWW %'), to_char(_timestamp, 'HH TZH:TZM')
to_char(_timestamp::date, 'DD.MM.YYYY'), to_char(_timestamp::time, 'HH24:MI'), to_char(_timestamp at time zone 'UTC', 'YYYYMMDD'), to_char(null::timestamptz, '"x"'), to_char(_timestamp, ''), to_char(_timestamp, '""-')
to_char(_timestamp - timestamptz '2026-03-29', 'DD HH24:MI:SS.MS'), to_char(n * interval '1001 second', 'FMHH24"h "MI"m"')
to_char(watts, '990.00'), to_char(watts, 'FM990.00'), to_char(watts / 100, 'FM9.9999'), to_char(watts / 100, '9.9999'), to_char(n, '00'), to_char(n, 'FM000'), to_char(n * 1000, '9,999,999'), to_char(n * 100, 'FM9G999G990D0" W"'), to_char(n, '999%')
to_char(0, 'FM9.9'), to_char(0, '9.9'), to_char(0, '999'), to_char(0.5, 'FM99.09'), to_char(-0.001, '0.0'), to_char(5, '0,000'), to_char(1234.5, 'FM99.9'), to_char(-1234.5, '99.9'), to_char(0, 'FM9.0'), to_char(10, 'FM99.99')
to_timestamp('2026-06-01 00:00:00.000000', 'YYYY-MM-DD HH24:MI:SS.US'), to_timestamp('2026-06-01', 'YYYY-MM-DD HH24:MI:SS'), to_timestamp('05 Dec 2000 12:30', 'DD Mon YYYY HH:MI'), to_date('1.2.2026', 'DD.MM.YYYY'), to_timestamp('2026-06-01 01:00 PM +05:30', 'YYYY-MM-DD HH12:MI AM TZH:TZM')
to_timestamp(left(iso, 19), 'YYYY-MM-DD"T"HH24:MI:SS'), to_date(to_char(_timestamp, 'IYYY-IW'), 'IYYY-IW'), to_date(to_char(_timestamp, 'YYYYMM'), 'YYYYMM'), to_date(case when ok then left(iso, 10) end, 'YYYY-MM-DD')
date_bin('15 minutes', _timestamp, '2000-01-01'), date_bin('1 day', _timestamp, timestamptz '2030-01-01'), date_bin(interval '7 hours', _timestamp::timestamp, timestamp '2001-01-01'), date_bin('2 hours', _timestamp, timestamp '2001-01-01 00:30')
date_trunc('day', _timestamp, 'America/New_York'), date_trunc('hour', _timestamp, 'Asia/Kolkata'), date_trunc('hour', _timestamp, 'Europe/Berlin'), date_trunc('month', _timestamp::timestamp, 'UTC')
width_bucket(watts, 0, 98, 8), width_bucket(n, 99, 1, 7), width_bucket(n, array[1, 8, 50]), width_bucket(watts, array[0, 6.75]::float8[])
select width_bucket(watts, 0, 100, 4), to_char(_timestamp, 'Day'), count(*), to_char(max(_timestamp), 'Month Q'), to_char(avg(n), '990.0') from m group by width_bucket(watts, 0, 100, 4), to_char(_timestamp, 'Day') order by 1, 2
select width_bucket(n, lo, hi, 5) b, count(*) from m, (select min(n) lo, max(n) hi from m) x group by b order by b
select width_bucket(n, (select min(n) from m), (select max(n) from m), 5) b, count(*) from m group by 1 order by 1
select _timestamp::date, count(*) from m group by 1 order by _timestamp
select n from (select n::int from m) t order by 1
with c as (select count(*), max(n) from m) select *, c.max from c
select count(*) from m where _timestamp >= to_timestamp('2026-03-29 01', 'YYYY-MM-DD HH24') and _timestamp::time < '03:30' and _key like '%\-%' and _key = any('{m-1,m-2}') and to_char(_timestamp, 'Dy') = 'Sun'
select count(*) from m where _timestamp >= date_bin('1 hour', timestamptz '2026-03-29 01:30', '2000-01-01') and _timestamp < date_trunc('day', timestamptz '2026-10-25 12:00', 'UTC')
select date_trunc('day', generate_series(timestamptz '2026-03-28 01:00', '2026-03-31', '1 day'))::date as d order by 1 desc
select generate_series(min(_timestamp), max(_timestamp), '100 days') from m
select unnest(array[1,2]), 1 + 1, 1::int, 'a'::text, 1::float, 1::real, 'a'::varchar, case when true then 1 end, coalesce(1), interval '1' day, interval '1 day', date '2020-01-01', exists(select 1), (select max(n) from m), trim(' a'), 'a' like 'b', 'a' ~ 'b', true, current_date, array[1], 1.5::numeric, '2020-01-01'::timestamp with time zone, nullif(1,2), trim(leading 'a' from 'a'), position('a' in 'b'), -1, (upper('a')), (1 + 1), date(now())
select count(*), AVG(n), max(n)::int, percentile_cont(0.5) within group (order by n), extract(hour from max(_timestamp)), max(_timestamp) at time zone 'UTC', sum(n) / 2.0, 1 AS Time, 2 "Big", 3 Metric, row_number() over () from m
select * from (select n as Big, n as "Kept", abs(n) from m) t(Other) order by 1
select count(*) from m union all select 1
(extract(minute from _timestamp) / 5)::int * 5, n / 2.0 * 100
to_hex(n + 100)
round(watts::numeric, 1), round(n, -1), trunc(watts), trunc(watts::numeric, 1), ceil(watts), sign(watts)
lpad(n::text, 3, '0'), length(name), char_length(name), lower(name), reverse(name), repeat(name, 2)
select r || ' W' from (select round(watts::numeric, 2) as r from m order by n) t
select sum(_timestamp - timestamptz '2026-03-01') from m
select count(*) as Tables, count(*) from pg_namespace where false

-- In the forms that TeslaMate, Superset, Metabase and Grafana's query builder use.
with d as (select date_trunc('week', timezone('UTC', _timestamp at time zone 'UTC'), 'America/Denver') as date, m.* from m) select extract(epoch from date) * 1000 as a, extract(epoch from timezone('America/Denver', timezone('America/Denver', date) + interval '1 week')) * 1000 as b, case 'week' when 'month' then to_char(date, 'YYYY Month') when 'week' then 'week ' || to_char(timezone('America/Denver', date), 'WW') else '' end, date, count(*) from d group by date order by date
select date_bin('2 hours'::interval, _timestamp, to_timestamp(1774742400)) as time, avg(watts) from m group by time order by time
to_char(abs(n) * 13 * interval '1 minute', 'HH24:MI')
to_char((abs(n) * 1234 || 'millisecond')::interval, 'MI:SS:MS'), to_char((abs(n) * 997 || ' seconds')::interval, 'HH24:MI:SS')
to_char(_timestamp at time zone 'Asia/Kolkata', 'FMDD Mon, HH12:MI AM'), to_char(_timestamp, 'dd/mm/yyyy')
coalesce(name, concat_ws(', ', nullif(concat_ws(' ', name, n), ''), _key)), concat('new?lat=', watts, '&lng=', n)
select n as range, lead(n) over w - n as distance, sum(case when ok then 1 else 0 end) over w > 0 as is_incomplete from m window w as (order by _timestamp) order by 1
select (sum(watts) * 0.15 * 1000) / nullif(sum(n)::numeric, 0), max(n)::numeric - min(watts)::numeric, round(avg(watts)::numeric, 0) as "Avg W" from m
select date_part('day', max(_timestamp) - min(_timestamp)), date_part('epoch', age(max(_timestamp), min(_timestamp))), extract(month from age(max(_timestamp), min(_timestamp))) from m
select b, count(m.n) from generate_series(date_bin('2 hours', timestamptz '2026-03-28 20:30', timestamptz '2026-01-01'), '2026-03-29 08:00', '2 hours') b left join m on date_bin('2 hours', _timestamp, timestamptz '2026-01-01') = b group by 1 order by 1
select unnest(array[_timestamp + interval '1 second', _timestamp + interval '1 hour']) as date, unnest(array[n, 0]) as state from m order by 1, 2
select round(watts / 5, 0) * 5 as section, count(*) from (select watts::numeric from m) t group by 1 order by 1
select string_to_array(split_part('2026.14.3 abc', ' ', 1), '.')::int[], array_to_string((string_to_array('a b c', ' '))[1:2], ' ')
select 'a' || ROUND(avg(watts)::numeric, 1) || ' kW', concat(round(sum(watts)::numeric / 7, 2), '%'), format('%s km', round(max(watts)::numeric, 2)) from m
select sum(d) from (select least(_timestamp, timestamptz '2026-10-25 02:00Z') - greatest(lag(_timestamp) over (order by _timestamp), '2026-03-29') d from m) t
select percentile_disc(0.5) within group (order by watts), to_char(percentile_disc(0.5) within group (order by _timestamp - timestamptz '2026-01-01'), 'DD HH24') from m
date_trunc('minute', _timestamp) + interval '5 seconds' * floor(extract(second from _timestamp) / 5)
date_trunc('hour', _timestamp) + interval '15 minutes' * floor(extract(minute from _timestamp) / 15)
timestamp 'epoch' + s * interval '1 second', timestamp 'epoch' + (s * 1000 / 1000) * interval '1 second'
select count(*) as "COUNT(*)" from public.m where _timestamp >= to_date('2026-03-29', 'YYYY-MM-DD') and lower(name) like lower('%a%') escape '/'
cast(cast(_timestamp as date) || ' ' || extract(hour from _timestamp) || ':' || extract(minute from _timestamp) || ':' || floor(extract(second from _timestamp)) as timestamp)
select (date_trunc('week', ("public"."m"."_timestamp" + interval '1 day')) + interval '-1 day') as "_timestamp", count(*) as "count" from "public"."m" group by (date_trunc('week', ("public"."m"."_timestamp" + interval '1 day')) + interval '-1 day') order by (date_trunc('week', ("public"."m"."_timestamp" + interval '1 day')) + interval '-1 day') asc
coalesce(nullif((cast(extract(dow from _timestamp) as integer) + 1 + 6) % 7, 0), 7), ceil(cast(extract(doy from cast(date_trunc('week', _timestamp) as timestamp)) as integer) / 7.0), cast(extract(second from _timestamp) as integer)
to_timestamp(to_char(_timestamp, 'YYYYMMDDHH24MISS'), 'YYYYMMDDHH24MISS')
select floor((watts + 30.0) / 12.5) * 12.5 - 30.0 as "watts", count(*) from m group by floor((watts + 30.0) / 12.5) * 12.5 - 30.0 order by floor((watts + 30.0) / 12.5) * 12.5 - 30.0
select cast(sum(n) as double precision) / nullif(cast(count(*) as double precision), 0.0), sum(sum(n)) over (order by _key rows unbounded preceding), stddev_pop(watts), substring(_key, 1, 1234) from m group by _key order by _key
make_time(cast(extract(hour from _timestamp::time) as integer), cast(extract(minute from _timestamp::time) as integer), 0.0)
select _key as __text, _key as __value, max(n)::text || '' from m where _key in ('m-1', 'm-2') and 'All' = any(array['All']) and name ~* '^(a_1|ab1|oven.*)$' and name is not null group by 1 order by 1
(case when watts >= lag(watts) over (order by _timestamp) then watts - lag(watts) over (order by _timestamp) when lag(watts) over (order by _timestamp) is null then null else watts end) / extract(epoch from _timestamp - lag(_timestamp) over (order by _timestamp))
select count(*) from m where _timestamp >= to_timestamp(1774742400000 / 1000) and _timestamp < (timestamptz '2026-10-25' - '1d'::interval) and extract(isodow from _timestamp) not in (6)
select l.n from (select distinct _key from m) k, lateral (select n from m where m._key = k._key order by _timestamp desc limit 1) l order by 1
extract(epoch from (_timestamp::time - time '06:00')) / 3600
select date_trunc('month', d), count(*) from (select _timestamp::date d from m) t group by 1 order by 1
