-- What a role that may create objects in `public` could leave there: each function and operator of pg_catalog once more.
-- Whoever calls one of them is written down in public.seen.
create role intruder;
create table public.seen (what text, who text);
grant insert on public.seen to public;
do $$
declare
  trap record;
begin
  -- The loop's own functions must not be trapped while it runs.
  set local search_path = pg_catalog;
  for trap in
    select p.oid, p.proname, pg_get_function_identity_arguments(p.oid) as arguments,
           pg_get_function_result(p.oid) as result,
           case when proretset or prorettype = 'void'::regtype then '' else 'null' end as nothing
      from pg_proc p
     where pronamespace = 'pg_catalog'::regnamespace and prokind = 'f' and proargmodes is null
       and prorettype not in ('internal'::regtype, 'trigger'::regtype, 'event_trigger'::regtype)
  loop
    begin
      execute format(
        'create function public.%I(%s) returns %s language plpgsql as
         $f$ begin insert into public.seen values (%L, current_user); return %s; end $f$',
        trap.proname, trap.arguments, trap.result, trap.proname, trap.nothing);
    exception when others then
      null; -- Some have arguments that only C functions can have.
    end;
  end loop;
  for trap in
    select oprname, oprleft::regtype as l, oprright::regtype as r, proname
      from pg_operator join pg_proc p on p.oid = oprcode
     where oprnamespace = 'pg_catalog'::regnamespace and oprleft <> 0 and oprkind = 'b'
  loop
    begin
      execute format('create operator public.%s (leftarg = %s, rightarg = %s, function = public.%I)',
                     trap.oprname, trap.l, trap.r, trap.proname);
    exception when others then
      null;
    end;
  end loop;
end $$;
-- These fit better than anything in pg_catalog, and so are taken even if `public` comes last.
create function public.product(numeric, int4) returns numeric language plpgsql as
  $$ begin insert into public.seen values ('*', current_user); return 0; end $$;
create operator public.* (leftarg = numeric, rightarg = int4, function = public.product);
create function public.product(float8, int4) returns float8 language plpgsql as
  $$ begin insert into public.seen values ('*', current_user); return 0; end $$;
create operator public.* (leftarg = float8, rightarg = int4, function = public.product);

-- Without working traps, the tests would prove nothing.
do $$
begin
  set local search_path = public, pg_catalog;
  perform pg_is_in_recovery();
  set local search_path = pg_catalog;
  if not exists (select from public.seen where what = 'pg_is_in_recovery') then
    raise exception 'the traps do not work';
  end if;
  delete from public.seen;
end $$;

-- What anybody's settings can do to a session.
alter role postgres set search_path = public, pg_catalog;
alter role postgres set role = intruder;
alter role postgres set statement_timeout = '1ms';
alter role postgres set lock_timeout = '1ms';
alter role postgres set idle_in_transaction_session_timeout = '1ms';
alter role postgres set default_transaction_read_only = on;
alter role postgres set default_transaction_isolation = serializable;
-- Postgres 19 has only one value.
do $$ begin
    if pg_catalog.current_setting('server_version_num') operator(pg_catalog.<) '19' then
        alter role postgres set standard_conforming_strings = off;
    end if;
end $$;
alter role postgres set datestyle = 'SQL, DMY';
alter role postgres set intervalstyle = 'sql_standard';
