# The benchmarks, which the Makefile includes after tests/suites.mk. `make list` shows them.
BENCH_READY := $(VENV)/.group-bench

##@ Benchmarks, which rewrite their figures in docs/; with ROWS they only print those rows
FIGURES := bench-calls bench-gateway bench-work bench-million bench-wide bench-replicated bench-puts bench-etcd \
	failover bench-backups bench-exports growth bench-large bench-turns bench-waits bench-bucket bench-serf
BENCHMARKS := $(FIGURES) bench-capacity bench-before bench-durations bench-pages
PUBLISH := --out docs/results
.PHONY: figures $(BENCHMARKS)

figures: ## Measure the published figures again (2 hours, idle machine)
	@failed=; for one in $(FIGURES) $(if $(CGROUP),bench-capacity); do \
		echo "$$(date +%T) make $$one"; IN_FIGURES=1 $(MAKE) $$one || failed="$$failed $$one"; \
	done; \
	test -z "$$failed" || { echo "some benchmarks have failed; to repeat them: make$$failed" >&2; exit 1; }

bench-calls: $(BENCH_READY) ## An application's calls beside PostgreSQL's, then bench-gateway; ROWS="booking hot-2ms" (18 minutes; Debian: postgresql, gcc)
	@$(RUN) -m bench.calls $(or $(ROWS),$(PUBLISH))
	@$(if $(ROWS)$(IN_FIGURES),,$(MAKE) bench-gateway)

bench-gateway: $(BENCH_READY) ## Budgets and rate limits beside PostgreSQL's; ROWS="take busy-aio" (8 minutes; Debian: postgresql, gcc)
	@$(RUN) -m bench.gateway $(or $(ROWS),$(PUBLISH))

bench-work: $(BENCH_READY) ## Consumers, topics, indexes, expiry and add, beside PostgreSQL, Redis and plain calls; ROWS="jobs idle" (5 minutes; Debian: postgresql, redis-server)
	@$(RUN) -m bench.work $(or $(ROWS),$(PUBLISH))

bench-million: $(BENCH_READY) ## Calls on a million rows beside PostgreSQL's; ROWS="lookup expiry claim" (3 minutes; Debian: postgresql)
	@$(RUN) -m bench.million $(or $(ROWS),$(PUBLISH))

bench-wide: $(BENCH_READY) ## Ordinary loops over rows beside PostgreSQL and the previous release; ROWS="find len --forms" (9 minutes; Debian: postgresql)
	@$(RUN) -m bench.wide $(or $(ROWS),$(PUBLISH))

bench-replicated: $(READY) ## Replicated classes beside PySyncObj's and a state machine; ROWS="lone 64" (1 minute)
	@$(RUN) -m bench.replicated $(or $(ROWS),lone-pysyncobj 64-pysyncobj 64 $(PUBLISH))

bench-puts: $(BENCH_READY) ## Puts and gets beside etcd's (2 minutes; Debian: etcd-server, nghttp2-client)
	@$(RUN) -m bench.compare --systems quorate,etcd --loads put-1,put-64,put-512,get-1,get-64,get-512 \
		--repeats 3 --seconds 2 $(PUBLISH)

bench-etcd: $(ETCD_READY) ## etcd's API by gRPC beside etcd's own (1 minute; Debian: etcd-server, nghttp2-client)
	@$(RUN) -m bench.etcd_api --apis gRPC --loads put-1 put-512 get-1 get-512 txn-64 $(PUBLISH)

failover: $(READY) ## Failovers of Quorate and etcd (1 minute; Debian: etcd-server)
	@$(RUN) -m bench.failover --runs 5 $(PUBLISH)

bench-backups: $(READY) ## Backup and restore of a million keys (2 minutes)
	@$(RUN) -m bench.backups $(PUBLISH)

bench-exports: $(READY) ## Export and import of 200,000 rows (2 minutes)
	@$(RUN) -m bench.exports $(PUBLISH)

growth: $(READY) ## Memory and disk over millions of puts (2 minutes)
	@$(RUN) -m bench.growth --keys 250000 --puts 2500000 $(PUBLISH)

bench-large: $(READY) $(WEED) ## The steps of make large-store, with a million orders (3 minutes; micromamba)
	@$(RUN) -m tests.buckets.large_store --rows 1000000 $(PUBLISH)

bench-waits: $(READY) ## The longest wait of a small command on slow servers in each large operation; ROWS="import backup" (15 minutes)
	@$(RUN) -m bench.waits $(or $(ROWS),$(PUBLISH))

bench-turns: $(READY) ## The longest turn of the event loop in each large operation; ROWS="verify --rows 100000" (an hour)
	@$(RUN) -m bench.stalls $(or $(ROWS),$(PUBLISH))

bench-capacity: $(READY) ## How many rows fit into 1 GiB; CGROUP is the folder of an empty cgroup with that limit (root)
	@$(RUN) -m tests.buckets.capacity $(CGROUP)

bench-bucket: MEGABYTES = 200
bench-bucket: $(READY) $(WEED) ## What shipping a store of MEGABYTES=200 to a bucket saves and costs; ROWS="lost stop" (5 minutes; micromamba)
	@$(RUN) -m tests.buckets.costs --megabytes $(MEGABYTES) $(or $(ROWS),$(PUBLISH))

bench-serf: $(READY) ## Membership of ten servers beside Serf's (4 minutes; Debian: serf)
	@$(RUN) -m bench.serf --sizes 10 --repeats 3 --idle-seconds 20 $(PUBLISH)

##@ Benchmarks that fail if the release before was faster
bench-before: $(BENCH_READY) ## Calls, jobs and packed rows take at most 1.05 times the instructions; ROWS="aio gRPC", or ROWS="--before COMMIT" (10 minutes; Debian: valgrind, gcc)
	@$(RUN) -m bench.before $(ROWS)

bench-durations: $(READY) ## Bulk operations on idle servers take at most 1.15 times as long; ROWS="import backup" (5 minutes, idle machine)
	@$(RUN) -m bench.durations $(ROWS)

bench-pages: $(BENCH_READY) ## The page of ten queries takes at most 1.05 times as long; ROWS="ten-flask" (7 minutes, idle machine; Debian: gcc)
	@$(RUN) -m bench.web_pages $(ROWS)
