# frozen_string_literal: true

# ruby-pg with the gem connection_pool.

require 'connection_pool'
require 'pg'

LONG = 'x' * 40_000
JSON_TEXT = '{"path": "C:\\\\orders; D:\\\\"}'
INSERT = 'INSERT INTO orders (run, note) VALUES ($1, $2)'

def insert(conn, run, note = 'a')
  conn.exec_params(INSERT, [run, note]).cmd_tuples
end

def insert_text(conn, run, note)
  conn.exec("INSERT INTO orders (run, note) VALUES (#{run}, #{conn.escape_literal(note)})").cmd_tuples
end

def returning(conn, run)
  conn.prepare("order#{run}", "#{INSERT} RETURNING id")
  conn.exec_prepared("order#{run}", [run, 'a']).values
end

def nested(conn, run)
  insert(conn, run)
  conn.exec('SAVEPOINT attempt')
  begin
    insert(conn, run, nil)
  rescue PG::NotNullViolation
    conn.exec('ROLLBACK TO attempt').cmd_status
  end
end

def skip_rows(conn, run)
  (run == 1 ? 55 : 1).times.count do
    conn.exec('SAVEPOINT attempt')
    insert(conn, run)
    conn.exec('RELEASE attempt')
  rescue PG::Error
    conn.exec('ROLLBACK TO attempt')
    false
  end
end

def batch(conn, run)
  conn.enter_pipeline_mode
  %w[a b c].each { |note| conn.send_query_params(INSERT, [run, note]) }
  conn.pipeline_sync
  results = []
  until results.last&.result_status == PG::PGRES_PIPELINE_SYNC || conn.status == PG::CONNECTION_BAD
    results.concat([conn.get_result].compact)
  end
  raise PG::ConnectionBad unless conn.status == PG::CONNECTION_OK

  results.each(&:check).map(&:cmd_tuples)
ensure
  conn.exit_pipeline_mode if conn.status == PG::CONNECTION_OK
end

def cursor(conn, run)
  insert(conn, run)
  conn.exec('DECLARE products CURSOR FOR SELECT id FROM products')
  conn.exec('FETCH ALL FROM products').values.tap { conn.exec('CLOSE products') }
end

def copy(conn, run)
  conn.copy_data('COPY orders (run, note) FROM STDIN') { conn.put_copy_data("#{run}\ta\n#{run}\tb\n") }.cmd_tuples
end

def lock(conn, _run)
  conn.exec('BEGIN')
  begin
    conn.exec('SELECT pg_advisory_lock(hashtext(current_user))')
  ensure
    conn.exec('ROLLBACK')
  end
  conn.exec('SELECT pg_advisory_unlock(hashtext(current_user))').values
end

PATTERNS = {
  'insert' => method(:insert),
  'returning' => method(:returning),
  'block' => ->(conn, run) { conn.transaction { insert(conn, run) } },
  'nested' => ->(conn, run) { conn.transaction { nested(conn, run) } },
  'skip_rows' => ->(conn, run) { conn.transaction { skip_rows(conn, run) } },
  'batch' => method(:batch),
  'batch_in_block' => ->(conn, run) { conn.transaction { batch(conn, run) } },
  'long_text' => ->(conn, run) { insert_text(conn, run, LONG) },
  'json' => ->(conn, run) { insert_text(conn, run, JSON_TEXT) },
  'texts_in_block' => ->(conn, run) { conn.transaction { [LONG, JSON_TEXT].map { insert_text(conn, run, _1) } } },
  'cursor' => ->(conn, run) { conn.transaction { cursor(conn, run) } },
  'copy' => method(:copy),
  'notify' => ->(conn, run) { conn.transaction { insert(conn, run).tap { conn.exec('NOTIFY orders') } } },
  'lock' => method(:lock)
}.freeze

# Debian 12's gem can tell a thread that its new socket is closed, when another thread's old one had that number.
def reconnect(conn)
  conn.reset unless conn.status == PG::CONNECTION_OK
rescue IOError, Errno::EBADF
  retry
end

def client(role, name, runs)
  pool = ConnectionPool.new(size: 1) { PG.connect(user: role) }
  pool.with(&:status)
  1.upto(runs.to_i) do |run|
    $stdout.write("#{role} ok #{pool.with { |conn| PATTERNS.fetch(name).call(conn, run) }}\n")
  rescue PG::Error => e
    $stdout.write("#{role} error #{e.result&.error_field(PG::PG_DIAG_SQLSTATE) || 'none'}\n")
    pool.with { |conn| reconnect(conn) }
  end
  pool.shutdown(&:close)
ensure
  $stdout.write("#{role} done\n")
end

$stdout.sync = true
puts "patterns #{PATTERNS.keys.join(' ')}"
$stdin.each_line { |line| Thread.new { client(*line.split) } }
