-- The catalog that `catalog.py` answers from. The tables and their columns are those of PostgreSQL 15.

-- What `catalog.py` sets before a question, each as a list of rows of text.

create view own_settings as select one[1] as name, one[2] as setting
    from unnest(getvariable('settings')::text[][]) rows(one);
create view own_types as select one[1]::int8 as id, one[2]::int8 as array_id, one[3] as name, one[4] as long_name,
    one[5]::int as size from unnest(getvariable('types')::text[][]) rows(one);
create view own_topics as select one[1]::int8 as id, one[2] as name
    from unnest(getvariable('topics')::text[][]) rows(one);
create view own_columns as select one[1]::int8 as topic, one[2] as name, one[3]::int8 as type, one[4]::int as place
    from unnest(getvariable('topic_columns')::text[][]) rows(one);

-- Functions, beside those of `session_functions.py`. They hide DuckDB's functions of the same names.

-- asyncpg switches `jit` off before it asks about a type.
create macro set_config(wanted, value, is_local) as
    if(current_setting(wanted) = value, value, error('set_config changes no setting at this port; use `set`'));
create macro current_schemas(with_own) as ['pg_catalog', 'public'];
create macro array_lower(list, dimension) as 1;
create macro array_upper(list, dimension) as len(list);
create macro array_to_string(list, separator) as list_aggregate(list::text[], 'string_agg', separator);
create macro format_type(wanted, modifier) as (select own.long_name from own_types own where own.id = wanted);
create macro to_regtype(wanted) as
    (select own.id from own_types own where wanted in (own.name, own.long_name, own.id::text));
create macro regclass_of(wanted) as coalesce(
    try_cast(wanted as int8), (select own.id from own_topics own where own.name = trim(wanted, '"')), 0);
create macro quote_ident(word) as
    if(regexp_full_match(word, '[a-z_][a-z0-9_]*') and not list_contains(getvariable('keywords')::text[], word),
        word, '"' || replace(word, '"', '""') || '"');
create macro parse_ident(words) as
    list_transform(regexp_extract_all(words, '"[^"]*"|[^.]+'), lambda word: trim(word, '"'));
create macro list_of(words) as
    list_transform(regexp_extract_all(words, '"[^"]*"|[^{}, ]+'), lambda word: trim(word, '"'));
create macro no_definition(a) as null::text, (a, b) as null::text, (a, b, c) as null::text;
create macro pg_advisory_unlock_all() as null::text;
create macro pg_backend_pid() as 1;
create macro pg_database_size(name) as null::int8;
create macro pg_encoding_to_char(encoding) as 'UTF8';
create macro pg_get_userbyid(id) as current_user();
create macro pg_partition_ancestors(id) as null::int8;
create macro pg_relation_is_publishable(id) as false;
create macro pg_table_size(id) as null::int8;
create macro pg_size_pretty(size) as null::text;
create macro _pg_expandarray(list) as {n: 0, x: 0};

set variable keywords = (select list(keyword_name) from duckdb_keywords() where keyword_category <> 'unreserved');

-- The tables that have rows.

create view information_schema_schemata as select current_database() as catalog_name, 'public' as schema_name;
create view information_schema_tables as select current_database() as table_catalog, 'public' as table_schema,
    name as table_name, 'BASE TABLE' as table_type from own_topics;
create view information_schema_columns as select current_database() as table_catalog, 'public' as table_schema,
    topics.name as table_name, fields.name as column_name, place as ordinal_position, null::text as column_default,
    'YES' as is_nullable, long_name as data_type, types.name as udt_name, null::int as character_maximum_length,
    null::int as numeric_precision, null::int as numeric_scale
    from own_columns fields join own_topics topics on topics.id = topic join own_types types on types.id = type
    order by topic, place;
create view pg_settings as from own_settings;
create view pg_tables as select 'public' as schemaname, name as tablename, current_user() as tableowner
    from own_topics;
create view pg_am as select
    2::int8 as oid, 'heap' as amname, null::text as amhandler, 't' as amtype;
create view pg_attribute as select
    topic as attrelid, name as attname, type as atttypid, -1 as attstattarget, -1 as attlen, place as attnum,
    0 as attndims, 0 as attcacheoff, -1 as atttypmod, false as attbyval, null::text as attalign, 'p' as attstorage,
    '' as attcompression, false as attnotnull, false as atthasdef, false as atthasmissing, '' as attidentity,
    '' as attgenerated, false as attisdropped, true as attislocal, 0 as attinhcount, 0::int8 as attcollation,
    null::text[] as attacl, null::text[] as attoptions, null::text[] as attfdwoptions, null::text as attmissingval
    from own_columns;
create view pg_class as select
    id as oid, name as relname, 2200::int8 as relnamespace, 0::int8 as reltype, 0::int8 as reloftype,
    10::int8 as relowner, 2::int8 as relam, 0::int8 as relfilenode, 0::int8 as reltablespace, 0 as relpages,
    null::text as reltuples, 0 as relallvisible, 0::int8 as reltoastrelid, false as relhasindex, false as relisshared,
    'p' as relpersistence, 'r' as relkind, 0 as relnatts, 0 as relchecks, false as relhasrules, false as relhastriggers,
    false as relhassubclass, false as relrowsecurity, false as relforcerowsecurity, false as relispopulated,
    'd' as relreplident, false as relispartition, 0::int8 as relrewrite, null::text as relfrozenxid,
    null::text as relminmxid, null::text[] as relacl, null::text[] as reloptions, null::text as relpartbound
    from own_topics;
create view pg_database as select
    1::int8 as oid, current_database() as datname, 10::int8 as datdba, 6 as encoding, 'c' as datlocprovider,
    false as datistemplate, true as datallowconn, -1 as datconnlimit, null::text as datfrozenxid,
    null::text as datminmxid, 1663::int8 as dattablespace, 'C' as datcollate, 'C' as datctype,
    null::text as daticulocale, null::text as datcollversion, null::text[] as datacl, null::text as datlocale;
create view pg_namespace as select
    id as oid, name as nspname, 10::int8 as nspowner, null::text[] as nspacl
    from (values (11, 'pg_catalog'), (2200, 'public')) schemas(id, name);
create view pg_roles as select
    current_user() as rolname, false as rolsuper, false as rolinherit, false as rolcreaterole, false as rolcreatedb,
    true as rolcanlogin, false as rolreplication, -1 as rolconnlimit, null::text as rolpassword,
    null::text as rolvaliduntil, false as rolbypassrls, null::text[] as rolconfig, 10::int8 as oid;
create view pg_tablespace as select
    1663::int8 as oid, 'pg_default' as spcname, 10::int8 as spcowner, null::text[] as spcacl,
    null::text[] as spcoptions;
create view pg_type as select
    id as oid, name as typname, 11::int8 as typnamespace, 0::int8 as typowner, size as typlen, false as typbyval,
    'b' as typtype, null::text as typcategory, false as typispreferred, true as typisdefined, ',' as typdelim,
    0::int8 as typrelid, null::text as typsubscript, element as typelem, array_id as typarray, null::text as typinput,
    null::text as typoutput, sender || 'recv' as typreceive, sender || 'send' as typsend, null::text as typmodin,
    null::text as typmodout, null::text as typanalyze, null::text as typalign, null::text as typstorage,
    false as typnotnull, 0::int8 as typbasetype, -1 as typtypmod, 0 as typndims, 0::int8 as typcollation,
    null::text as typdefaultbin, null::text as typdefault, null::text[] as typacl
    from (select id, name, size, array_id, 0::int8 as element,
            name || if(regexp_matches(name, '^(bool|bytea|int.$|text|float)'), '', '_') as sender from own_types
        union all select array_id, '_' || name, -1, 0, id, 'array_' from own_types);

-- The tables that are always empty.

create table pg_attrdef (
    oid int8, adrelid int8, adnum int, adbin text);
create table pg_collation (
    oid int8, collname text, collnamespace int8, collowner int8, collprovider text, collisdeterministic bool,
    collencoding int, collcollate text, collctype text, colliculocale text, collversion text);
create table pg_constraint (
    oid int8, conname text, connamespace int8, contype text, condeferrable bool, condeferred bool, convalidated bool,
    conrelid int8, contypid int8, conindid int8, conparentid int8, confrelid int8, confupdtype text, confdeltype text,
    confmatchtype text, conislocal bool, coninhcount int, connoinherit bool, conkey int8[], confkey int8[],
    conpfeqop int8[], conppeqop int8[], conffeqop int8[], confdelsetcols int8[], conexclop int8[], conbin text);
create table pg_depend (
    classid int8, objid int8, objsubid int, refclassid int8, refobjid int8, refobjsubid int, deptype text);
create table pg_description (
    objoid int8, classoid int8, objsubid int, description text);
create table pg_enum (
    oid int8, enumtypid int8, enumsortorder text, enumlabel text);
create table pg_extension (
    oid int8, extname text, extowner int8, extnamespace int8, extrelocatable bool, extversion text, extconfig int8[],
    extcondition text[]);
create table pg_index (
    indexrelid int8, indrelid int8, indnatts int, indnkeyatts int, indisunique bool, indnullsnotdistinct bool,
    indisprimary bool, indisexclusion bool, indimmediate bool, indisclustered bool, indisvalid bool, indcheckxmin bool,
    indisready bool, indislive bool, indisreplident bool, indkey int8[], indcollation int8[], indclass int8[],
    indoption int8[], indexprs text, indpred text);
create table pg_inherits (
    inhrelid int8, inhparent int8, inhseqno int, inhdetachpending bool);
create table pg_matviews (
    schemaname text, matviewname text, matviewowner text, tablespace text, hasindexes bool, ispopulated bool,
    definition text);
create table pg_opclass (
    oid int8, opcmethod int8, opcname text, opcnamespace int8, opcowner int8, opcfamily int8, opcintype int8,
    opcdefault bool, opckeytype int8);
create table pg_policy (
    oid int8, polname text, polrelid int8, polcmd text, polpermissive bool, polroles int8[], polqual text,
    polwithcheck text);
create table pg_proc (
    oid int8, proname text, pronamespace int8, proowner int8, prolang int8, procost text, prorows text,
    provariadic int8, prosupport text, prokind text, prosecdef bool, proleakproof bool, proisstrict bool,
    proretset bool, provolatile text, proparallel text, pronargs int, pronargdefaults int, prorettype int8,
    proargtypes int8[], proallargtypes int8[], proargmodes text[], proargnames text[], proargdefaults text,
    protrftypes int8[], prosrc text, probin text, prosqlbody text, proconfig text[], proacl text[]);
create table pg_publication (
    oid int8, pubname text, pubowner int8, puballtables bool, pubinsert bool, pubupdate bool, pubdelete bool,
    pubtruncate bool, pubviaroot bool);
create table pg_publication_namespace (
    oid int8, pnpubid int8, pnnspid int8);
create table pg_publication_rel (
    oid int8, prpubid int8, prrelid int8, prqual text, prattrs int8[]);
create table pg_range (
    rngtypid int8, rngsubtype int8, rngmultitypid int8, rngcollation int8, rngsubopc int8, rngcanonical text,
    rngsubdiff text);
create table pg_rewrite (
    oid int8, rulename text, ev_class int8, ev_type text, ev_enabled text, is_instead bool, ev_qual text, ev_action text);
create table pg_sequence (
    seqrelid int8, seqtypid int8, seqstart int8, seqincrement int8, seqmax int8, seqmin int8, seqcache int8,
    seqcycle bool);
create table pg_statistic_ext (
    oid int8, stxrelid int8, stxname text, stxnamespace int8, stxowner int8, stxstattarget int, stxkeys int8[],
    stxkind text[], stxexprs text);
create table pg_trigger (
    oid int8, tgrelid int8, tgparentid int8, tgname text, tgfoid int8, tgtype int, tgenabled text, tgisinternal bool,
    tgconstrrelid int8, tgconstrindid int8, tgconstraint int8, tgdeferrable bool, tginitdeferred bool, tgnargs int,
    tgattr int8[], tgargs text, tgqual text, tgoldtable text, tgnewtable text);
create table pg_views (
    schemaname text, viewname text, viewowner text, definition text);
