# frozen_string_literal: true

# ActiveRecord with eight threads on its default pool of five connections.
require 'active_record'
require 'securerandom'

$stdout.sync = true
ActiveRecord::Base.establish_connection("postgresql://app:app@#{ARGV.first}:6432/app")

# A row of the table that the test reads.
class Applied < ActiveRecord::Base
  self.table_name = 'applied'
end

def write(row)
  Applied.connection_pool.with_connection do
    Applied.transaction do
      Applied.create!(id: row)
      sleep 0.02
    end
  end
  $stdout.write "ok #{row}\n"
rescue ActiveRecord::ActiveRecordError => e
  $stdout.write "error #{e.inspect.tr("\n", ' ')}\n"
end

threads = Array.new(8) do
  Thread.new do
    loop do
      write(SecureRandom.uuid)
      sleep 0.05
    end
  end
end
threads.each(&:join)
