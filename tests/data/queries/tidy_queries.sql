-- One query a line, for test_tidy_data.py. OK leaves out the key with the stray values.
select n, i, x, s, b, air.p, air['c'], t.air.unit, tags[1], l[-1], items[1].qty from t where OK
select n, i + 1, i - x, i * 2, i / 2, i // 2, i % 3, -i, i ** 2, abs(i), round(x), floor(x), sign(i) from t where OK
select n, air.p // 2, air.p % 3, air.p + l[1], round(air.c, 1), sqrt(abs(air.p)), air.p & 1 from t where OK
select n, i & 3, i << 1, gcd(i, 6), repeat('a', i), left(s, i), epoch_ms(i), to_days(i::int) from t where OK and i > 0
select n, i::varchar, i::int, x::decimal(9, 2), b::int, try_cast(s as int), day::date from t where OK
select n, upper(s), s || i, concat(s, b::text), s || b, len(s), s like 'a%', s ilike '%B', s ~ 'a.*', substr(s, 2) from t where OK
select n, printf('%d %.1f %s', i, x, s), format('{} {}', i, s), split_part(s, ' ', 1), md5(s) from t where OK
select n, not b, b and i > 2, b or x < 1, b is true, b = true, if(b, i, -i) from t where OK
select n from t where OK and b
select n from t where OK and (i between 2 and 9 or x not between 0 and 50) and s <> 'a' and s is distinct from 'b'
select n, i in (1, 9), s in ('a', 'b'), i not in (2, air.p), i = air.p, x >= i, s < air.unit from t where OK
select n from t where OK and (i, s) in (select i, s from t where OK and n < 4)
select n, (i, x) > (2, 0.75), (i, s) = (9, 'a') from t where OK and i is not null and x is not null and s is not null
select n, coalesce(i, 0), coalesce(i, x), coalesce(s, 'none'), nullif(i, 9), ifnull(air.p, i) from t where OK
select n, greatest(i, air.p), least(x, 3), greatest(s, 'b'), case when b then s else air.unit end from t where OK
select n, case i when 9 then 'nine' when 2 then 'two' end, case when i > 2 then i else x end from t where OK
select n, i + 1 as j, j * 2 as k, k > x from t where OK and j > 0
select n, x as i, i as x from t where OK order by i, n
select n, day::date + 1, strptime(day, '%Y-%m-%d'), day >= '2026-03-02', day::date - date '2026-01-01' from t where OK
select count(i), sum(i), avg(i), min(i), max(i), sum(x), min(s), max(s), count(distinct s), sum(b::int) from t where OK
select sum(air.p), max(air.c), min(air.unit), sum(l[1]), max(air.p) - min(air.p), sum(i) // count(*) from t where OK
select median(i), quantile_cont(x, [0.25, 0.5]), quantile_disc(i, 0.5), var_pop(x), product(i) from t where OK
select bool_and(b), bool_or(b), count_if(b), sum(b), max(b), bit_or(i), covar_pop(i, x) from t where OK
select list(i order by n), string_agg(s, '|' order by s, n), first(x order by n), list(distinct i order by i) from t where OK
select arg_max(s, n), arg_min(n, (i, n)), max_by(air.p, n), max(i, 2), arg_max(i, n, 2) from t where OK
select sum(i) filter (b), count(*) filter (where s = 'a'), sum(distinct i), histogram(i)[9] from t where OK
select percentile_cont(0.5) within group (order by x), percentile_disc(0.5) within group (order by i) from t where OK
select s, b, sum(i) from t where OK group by all order by all
select i, i + 1, count(*) from t where OK group by i having i > 1 and max(x) > 0 order by i desc
select i + 1 as j, upper(s), count(*) from t where OK group by j, 2 order by 1, 2
select air.p, air.p * 2, max(air.c) as top from t where OK group by air.p order by top desc nulls first, 1
select i // 10 * 10, count(*) from t where OK group by i // 10 * 10 order by i // 10 * 10
select s, i, grouping(s, i), count(*) from t where OK group by rollup (s, i) order by all
select s, b, sum(i) from t where OK group by grouping sets ((s), (b), ())
select distinct i, s from t where OK order by i, s
select distinct on (s) s, i from t where OK order by s, i desc, n
select n from t where OK order by i desc nulls first, s collate nocase, n limit 5 offset 1
select n, i - lag(i) over w, lead(s, 1, 'end') over w, sum(x) over w, lag(i, 1, 0) over w from t where OK window w as (order by n)
select n, rank() over (partition by s order by i), max(i) over (partition by b), ntile(2) over (order by x, n) from t where OK
select n, count(*) over (order by i range between 2 preceding and current row) from t where OK
select n, last_value(i ignore nulls) over (order by n), avg(air.c) over (order by n rows 2 preceding) from t where OK
select n, i from t where OK qualify row_number() over (partition by s order by i desc, n) = 1
select n, (select max(i) from t where OK) - i from t where OK and x > (select min(x) from t where OK)
select n, (select count(*) from t u where OK and u.i < t.i), exists (from t u where OK and u.air.p = t.i) from t where OK
select n, i in (select air.p from t where OK), i > all (select l[1] from t where OK and l[1] > 0), i = any([2, 9]) from t where OK
with a as (from t where OK) select a.n, c.n, a.i + c.x from a join a c on a.i = c.air.p and a.s <> c.s
with a as (select n, i from t where OK) select i, a.n, c.n from a full join (from a where n < 3) c using (i)
with a as (select i, s from t where OK) select * from a natural join (select distinct i from a)
with a as (from t where OK) select n from a anti join (values (2), (9)) v(k) on i = k
with a as (from t where OK) select n, name from a left join (values ('a', 'first')) v(s, name) using (s)
with a as (from t where OK) select a.n, c.i from a asof join (select distinct i from a) c on a.x >= c.i
select n, k from t, lateral (select i * 2 as k) where OK
select n, k from (from t where OK and i between 0 and 3), range(i) r(k)
with a(p, q) as (select i, air from t where OK) select max(p), sum(q.p) from a
select max(p) + 1, min(q) from (select i, s from t where OK) a(p, q)
select i from t where OK union select air.p from t where OK order by 1
select max(v), sum(v) from (select i as v from t where OK union all select x from t where OK union all select 1000)
select i from t where OK except select 9 intersect select 9
select i, s from t where OK union all by name select 'z' as s, 3 as i
with recursive r(k) as (select max(i) from t where OK union all select k // 2 from r where k > 1) from r
select * exclude (air, tags, l, items) replace (i + 1 as i) from (select n, i, air, tags, l, items from t where OK)
select j + 1 from (select * rename (i as j) from t where OK)
select max(columns('^(i|x)$')), min(columns(['s', 'n'])) from t where OK
select n, coalesce(*columns('^(i|x)$')) as either from t where OK
select #2 + 1, #1 from (select n, i from t where OK)
select n, p + 1, c, unit from (select n, air.* from t where OK)
select string_agg(distinct i, '+' order by i desc), list(distinct s order by s nulls first) from t where OK
select a, a.i + 1, to_json(a) from (select n, i, s from t where OK) a
select n, {'k': i, 's': s}, [i, air.p], {'k': i}.k + 1, struct_pack(v := x).v, [i, 1][1] * 2 from t where OK
select n, json_object('i', i, 's', s), air->>'unit', json_extract_string(tags, '$[0]'), json_array_length(l) from t where OK
select n, len(tags), array_length(l), 'red' in tags, list_contains(l, 9), list_position(tags, 'red') from t where OK
select n, list_sum(l), list_max(l), list_sort(l)[1], array_to_string(tags, '+'), len(l[1:2]), l[2:][1] from t where OK
select n, [v * 2 for v in l if v > 2], list_transform(items, lambda one: one.qty * one.price) from t where OK
select n, len(list_filter(tags, lambda s: s like 'r%')), list_has_any(tags, ['red']), len(list_concat(l, [1])) from t where OK
select n, unnest(l) + 1, generate_subscripts(l, 1) from t where OK
select tag, count(*) from (select unnest(tags) as tag from t where OK) group by all
select n, sum(item.qty * item.price), max(item.qty) from t, unnest(items) u(item) where OK group by n
select n, v, place from t, unnest(l) with ordinality u(v, place) where OK
select sum(qty), max(price) from (select unnest(items, recursive := true) from t where OK)
pivot (select s, b, i from t where OK) on s in ('a', 'b') using sum(i) group by b
pivot (select device, b, air.p as p from t where OK) on device using max(p) group by b
from (select s, n % 2 as odd, x from t where OK) pivot (avg(x) for s in ('a', 'b') group by odd)
unpivot (select n, i, air.p as p from t where OK) on i, p into name what value v
select n, s.upper(), i.abs(), (i + 1).abs(), "I", T."X", AIR.P from t where OK
select n, format('{:,} {:05} {:+} {:>4}', air.p * 1000, i, l[1], s), format('{:,}', air.c) from t where OK and i > 0
select n, tags @> ['red'], ['red', 'sale'] @> tags, tags && ['sale'], l <@ [2, 9], len(list_zip(l::int[], tags::text[])) from t where OK
select n, ['a', 'b', 'c'][l[1]], ['a', 'b', 'c'][i], map {9: 'nine'}[air.p], map {'a': 1}[air.unit] from t where OK
select list_sum(flatten(list(l))), list_sort(list({'p': air.p}))[1].p, ('0x1' || max(air.unit))::int from t where OK
select n, fill(x) over (order by n) from t where OK
select n, [i, 1]::varchar, {'k': i, 's': s}::varchar, to_json([i]), i::json, count(distinct (i, s)) from t where OK group by all
pivot (select i, n from t where OK) on i in (9, 2) using max(n)
select column_name, min, max from (summarize select i, air.p as p, s from t where OK)
select n, list_select(l, [3, 1]), list_where(l, [true, false, true]), list_resize(l, 3), l[2:][2], list_sort(l)[3] from t where OK
select n, fill(x) over (order by i * 100 + n) from t where OK and i is not null
select count(distinct air), count(distinct tags), count(air), max(p), bool_or(is_null) from (select air, tags, air.p, l is null as is_null from t where OK group by air, tags, l)
with j as (select a.n, a.i, c.i, c.air.p, c.n as p from t a join t c on c.n = a.n + 1 where a.OK) select *, x + 1 as k from (select n, x, x from t where OK) join j using (n) where i_1 > -9
select n, x, air.p from (select a.n, a.x, c.x, c.air from t a join t c on c.n = (a.n + 1) % 12 where a.OK)
select n, struct_pack(t.i, s), to_json(struct_pack(n, k := air.p)), struct_pack(*columns('^[in]$')) as every from t where OK
select * from (select unnest({'a': i, 'b': air.p}), n from t where OK)
select unnest(arg_max({'i': i, 'x': x}, n)), device from t where OK group by device order by 3
select * from (select unnest([{'a': n, 'b': 2}, {'a': 3, 'b': 4}], recursive := true), air.p from t where OK)
select n, s > any (select s from t where OK and n < 4), s >= all (select s from t where OK and s is not null), 'red' < any(tags), i > all(l) from t where OK
select a.n, c.d from (from t where OK) a asof join (select distinct day::varchar as d from t where OK and n < 2) c on a.day >= c.d
select n, list_aggregate(tags, 'first'), list_aggregate(l, 'last'), list_aggregate(l, 'avg'), list_reduce(l, lambda a, c: a + c, 5) from t where OK
select distinct i from t where OK order by t.i
select distinct air.p, 1 as one from t where OK order by -air.p limit 3
select upper(s) as s, air.p, n from t where OK order by s collate c, n
select distinct max(air.p) as p from t where OK group by s order by sum(n), 1 limit 1
select distinct s from t where OK order by upper(s), s
select mode() within group (order by air.p), mode() within group (order by i), mode() within group (order by s) from t where OK
select count(t.*) from t where OK
select a.device, count(c.*) + 1, max(a.air.p), count(a.*) from t a left join t c on c.n = a.n + 9 where a.OK group by all having count(c.*) >= 0
select count(a.*) over (), air.p from t a where OK
select n, list_resize(l, 3, 0), list_resize(tags, 3, air.unit) from t where OK
