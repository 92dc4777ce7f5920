# The suites, which the Makefile includes. `make list` shows them.
PAGE_READY := $(VENV)/.group-page
RECIPES_READY := $(VENV)/.group-recipes
ETCD_READY := $(VENV)/.group-etcd-tests
FUZZ_READY := $(VENV)/.group-fuzz-tests
PATRONI_READY := $(VENV)/.group-patroni-tests
PACKAGE_READY := $(VENV)/.group-package-tests
ACTIONLINT := $(VENV)/actionlint/bin/actionlint
WEED := build/seaweedfs/bin/weed
COMPOSE := build/compose/bin/docker-compose
SECONDS ?= 60
SEEDS ?= 0-1999
PLATFORM_SEEDS ?= 0-99
MINUTES ?= 30
LATE ?= 1
DEPLOYMENTS := $(addprefix tests/operating/,test_systemd.py test_containers.py test_replica_recipes.py)
WINDOWS := build/windows/python
WINE := $(RUN) -m tests.laptops.wine
# Tests that make laptops runs again under Wine, and with the calls hidden that macOS does not have.
AS_BOTH := tests/unit/transport/client $(addprefix tests/unit/quorate/,test_memory.py test_sync_client.py test_watch.py)
AS_MACOS := tests/unit/quorate/test_sync_client_threads.py tests/unit/transport/test_host_names.py tests/cluster/store/test_forks.py
# Further arguments for the pytest of slow, alone, recipes, kubernetes and operating, such as --sample=KEY.
ARGS :=
# With SIZE=short, a heavy suite runs only the part that scripts/checks.py describes.
SIZE := full
if_short = $(if $(filter short,$(SIZE)),$1,$2)

##@ Suites that CI runs too
CI_SUITES := slow alone mutants page recipes etcd kubernetes buckets replicas operating package laptops workflow
.PHONY: $(CI_SUITES)

# Many of these tests wait for seconds, and their patient servers do not mind a crowded machine.
slow: $(READY) ## The tests that take too long for make test (20 minutes)
	@$(RUN) -m pytest -m "slow and not long and not alone" -n $$((2 * $$(nproc) + 1)) --dist worksteal $(ARGS)

alone: $(READY) ## The tests of elections and failure detection, with the real timeouts, one at a time
	@$(RUN) -m pytest tests/cluster tests/chaos -m "alone and not long" $(ARGS)

FEW_MUTANTS := acknowledgement_rewinds a_read_is_not_confirmed a_retry_is_applied_again promises_leave_before_the_write founders_ignore_calls
mutants: $(READY) ## Some mutants of each kind, out of those of make mutate; SIZE=short
	@$(RUN) -m tests.simulation.mutate $(call if_short,$(FEW_MUTANTS),--slice)

page: $(PAGE_READY) ## The status page in a real Chromium, also behind nginx (Debian: chromium-driver, nginx-light), in two minutes
	@$(RUN) -m tests.page.needs
	@$(RUN) -m pytest tests/page -m page -n 2 --dist loadfile $(call if_short,-k "test_use.py or test_states.py or test_classes.py")

recipes: $(RECIPES_READY) ## The programs of the docs with FastAPI, Flask, Celery and APScheduler, in two minutes (Debian: postgresql)
	@$(RUN) -c 'from bench.needs import postgres_programs; postgres_programs()'
	@$(RUN) -m pytest tests/recipes -m "recipes and not long" -n $$(($$(nproc) + 1)) --dist worksteal $(ARGS) \
		$(call if_short,$(addprefix --ignore=tests/recipes/,test_guide.py test_page_commands.py))

etcd: $(ETCD_READY) ## etcd's API beside a real etcd, under etcdctl and the suites of its clients (Debian: etcd-server, etcd-client)
	@$(RUN) -m bench.needs etcd etcdctl
	@$(RUN) -m pytest tests/etcd -m "etcd and not long" -n 3 --dist loadfile $(call if_short,-k "test_etcdctl.py or test_grpc.py or test_same_answers.py and not Json")

kubernetes: $(READY) ## Kubernetes' control plane on Quorate through kills, restarts and a restore; SIZE=short (micromamba; Debian: etcd-client)
	@$(RUN) -m bench.needs etcdctl
	@$(RUN) -m tests.kubernetes.needs
	@QUORATE_KUBERNETES_SIZE=$(SIZE) $(RUN) -m pytest tests/kubernetes -m kubernetes --quiet --capture=no $(ARGS)

buckets: $(READY) $(WEED) ## Backups to a real S3 server, SeaweedFS (micromamba)
	@$(RUN) -m pytest tests/buckets -m buckets

replicas: $(READY) $(WEED) ## Identical replicas of the example come and go under bookings; SIZE=short, STAGES="zone zero" (root; micromamba; Debian: iproute2)
	@$(INSTALL) --editable . --group bookings-tests
	@$(RUN) -m tests.replicas --size $(SIZE) $(STAGES)

operating: $(READY) ## Quorate beside the software of operators (root; Debian: prometheus, etcd-server, etcd-client, nghttp2-client, iproute2, nftables)
	@$(RUN) -m pytest tests/operating -m "operating and not long" -n 3 --dist loadfile $(ARGS) \
		$(call if_short,-k "slow or test_tls.py or test_prometheus.py")

package: $(PACKAGE_READY) ## Try the package with pip, uv, pipx, each Python and the lowest versions (micromamba), then build dist/
	@QUORATE_ALSO='$(ALSO)' $(RUN) -m pytest tests/package -m package -n 2 --dist worksteal $(call if_short,-k "pip-wheel or internals")
	@$(call if_short,,$(RUN) -m hatchling build --clean)

laptops: $(READY) $(WINDOWS)/.ready ## Clients in a Windows Python under Wine, and all as on macOS (micromamba; Debian: wine, wine64)
	@$(RUN) -m bench.needs wine
	@$(RUN) -m pytest $(call if_short,tests/laptops/test_clients.py,tests/laptops) -m laptops
ifneq ($(SIZE),short)
	@$(RUN) -m mypy --platform darwin --cache-dir .mypy_cache/darwin actors commands quorate storage transport cli.py
	@# Servers do not run on Windows, so only what clients import is checked for it.
	@$(WINE) -m tests.laptops.client_modules > build/windows/client-modules.txt
	@$(RUN) -m mypy --platform win32 --cache-dir .mypy_cache/win32 --follow-imports silent @build/windows/client-modules.txt
	@PYTHONPATH=tests/laptops/pretence:. PRETENDED_SYSTEM=darwin $(RUN) -m pytest -m "not slow and not long" $(AS_BOTH) $(AS_MACOS)
	@$(WINE) -m pytest -p no:cacheprovider -m "not slow and not long" $(AS_BOTH)
endif

workflow: $(ACTIONLINT) ## Check the workflow for GitHub with actionlint (micromamba)
	@$(ACTIONLINT) .github/workflows/*.yml

##@ Longer suites
RELEASE_SUITES := long simulate mutate linearizable
LONG_SUITES := $(RELEASE_SUITES) long-extras jobs large-store neighbours scale gossip-scale soak fuzz patroni \
	deployments containers kernel
.PHONY: due $(LONG_SUITES)

SINCE = $(shell git log -1 --format=%h --grep='^Release [0-9.]*$$')
if_changed = git diff --quiet $(SINCE) -- $2 || echo make $1
due: ## Name the suites whose subject has changed since the last release, or SINCE=COMMIT
	@git rev-parse --verify '$(SINCE)^{commit}' > /dev/null
	@$(call if_changed,long ROUNDS=2,actors/raft/core actors/gossip actors/reconciler)
	@$(call if_changed,long-extras,actors/web/etcd quorate/django quorate/lock.py quorate/lease.py)
	@$(call if_changed,replicas,actors/edge/backups actors/server deploy/replicas)
	@$(call if_changed,jobs,quorate/replicated/workers)
	@$(call if_changed,neighbours,actors/edge/gateway/admission transport/links)
	@$(call if_changed,scale,storage/kv/state storage/sessions.py)
	@$(call if_changed,soak,quorate/watch.py quorate/lock.py quorate/lease.py storage/disk)
	@$(call if_changed,gossip-scale,actors/gossip)
	@$(call if_changed,fuzz,actors/web/etcd/grpc)
	@$(call if_changed,patroni,actors/web/etcd)
	@$(call if_changed,kernel large-store,actors/raft/memory transport/system/memory.py)
	@$(call if_changed,containers deployments,Dockerfile deploy quorate/hosting commands/run)

long: $(RECIPES_READY) ## The tests that take too long for CI, with new seeds (80 minutes); ROUNDS=20: only the chaos tests, each for that many rounds
ifdef ROUNDS
	@QUORATE_SEED=random QUORATE_CHAOS_ROUNDS=$(ROUNDS) $(RUN) -m pytest tests/chaos -m chaos -rP
else
	@# The second half runs even if the first fails, so that you learn of all failures at once.
	@export QUORATE_SEED=random; \
	$(RUN) -m pytest -m "long and not alone" -n $$((2 * $$(nproc) + 1)) --dist worksteal; first=$$?; \
	$(RUN) -m pytest tests/cluster tests/chaos -m "long and alone" && exit $$first
endif

long-extras: $(ETCD_READY) $(RECIPES_READY) ## The long tests that make etcd, operating and recipes leave out, and Celery beats whose leader dies (Debian: etcd-server, etcd-client)
	@$(RUN) -m bench.needs etcd etcdctl
	@$(RUN) -m pytest tests/etcd tests/operating tests/recipes $(addprefix --ignore=,$(DEPLOYMENTS)) -m long -n 2 --dist loadfile
	@$(RUN) -m pytest tests/recipes -m beat -rP

simulate: $(READY) ## Thousands of simulated runs with every fault: SEEDS=0-1999 PLATFORM_SEEDS=0-99
	@$(RUN) -m tests.simulation --seeds $(SEEDS)
	@$(RUN) -m tests.simulation --scenario deposing --seeds 0-19
	@$(RUN) -m tests.simulation --scenario stalling --seeds 0-39
	@$(RUN) -m tests.simulation --scenario replicas --seeds 0-59
	@$(RUN) -m tests.simulation --scenario neighbours --seeds 0-199
	@$(RUN) -m tests.simulation --scenario platform --seeds $(PLATFORM_SEEDS)
	@$(RUN) -m tests.simulation --scenario life --seeds $(SEEDS)

mutate: $(READY) ## Switch each part of the guard off in turn: all of them have to be found out (10 minutes; Debian: spin, gcc)
	@$(RUN) -m tests.simulation.mutations.model
	@$(RUN) -m tests.simulation.mutate

linearizable: ROUNDS = 30
linearizable: $(READY) ## Chaos on real servers under the linearizability checker: ROUNDS=30 of SECONDS=60
	@$(RUN) -m tests.chaos --rounds $(ROUNDS) --seconds $(SECONDS)

jobs: ROUNDS = 10
jobs: MINUTES = 8
jobs: $(READY)  ## A job service through ROUNDS=10 rolling deploys, faults, restores, many tenants and a soak of MINUTES=8, side by side; STAGES="deploys faults restores tenants soak"
	@$(RUN) -m tests.jobs --rounds $(ROUNDS) --minutes $(MINUTES) $(STAGES)

large-store: ROWS = 10000000
large-store: $(READY) $(WEED) ## Three replicas with ROWS=10000000 orders through a rollout, a killed leader and a return from the bucket (micromamba)
	@$(RUN) -m tests.buckets.large_store --rows $(ROWS)

neighbours: $(READY) ## Misbehaving clients at each port must not harm a steady one (5 minutes); ROWS="grpc json/ranges" runs some
	@$(RUN) -m bench.neighbours $(ROWS)

scale: $(READY) ## Everything that may grow, at ten and a hundred times its size, causes no election (4 minutes)
	@$(RUN) -m bench.scale

gossip-scale: $(READY) ## Gossip of up to 3,000 simulated members meets its goals of detection, load and dissemination (20 minutes)
	@$(RUN) -m tests.membership

soak: $(READY)  ## Everything at once for MINUTES=30 on busy processors: all are told within LATE=1 s, and nothing grows
	@$(RUN) -m tests.soak --minutes $(MINUTES) --late $(LATE)

fuzz: $(FUZZ_READY) ## Fuzz HTTP/2's frames and headers for MINUTES=30, guided by coverage
	@$(RUN) -m tests.fuzz.http2 -max_total_time=$$(($(MINUTES) * 60)) -print_final_stats=1

patroni: ROUNDS = 1
patroni: $(PATRONI_READY) ## PostgreSQL under Patroni on Quorate, both killed: ROUNDS=1 of two minutes (Debian: postgresql)
	@$(RUN) -m tests.patroni.needs
	@QUORATE_PATRONI_ROUNDS=$(ROUNDS) $(RUN) -m pytest tests/patroni -m patroni --quiet --capture=no --exitfirst

deployments: $(READY) $(COMPOSE) $(WEED) ## The unit under systemd, the image, compose and Kubernetes (root; micromamba; Debian: debootstrap, systemd-container, buildah)
	@$(INSTALL) --editable . --group deploy-tests
	@$(RUN) -m pytest $(DEPLOYMENTS) -m operating

# The lab has links to /proc and /run, and a build of the package follows every link of the checkout outside .venv.
containers: LAB ?= $(VENV)/container-lab
containers: $(READY) ## The replicas' recipes under Docker's engine and kubelets; RECIPES="compose kubernetes", STEPS="drain zero" (root; micromamba; Debian: mmdebstrap, iproute2)
	@$(RUN) -m tests.containers --folder "$(LAB)" $(addprefix --recipe=,$(RECIPES)) $(addprefix --step=,$(STEPS))

kernel: $(READY) ## A full store on a real kernel with cgroups v2; LIMITS="memory.max memory.high none shared" (Debian: user-mode-linux, e2fsprogs, iproute2)
	@$(RUN) -m tests.kernel $(LIMITS)

# What the suites install.

# Unlike pip, uv chooses the dependencies for another system.
$(WINDOWS)/.ready: pyproject.toml constraints.txt tests/laptops/wine/sitecustomize.py | $(READY)
	@rm -rf $(WINDOWS)
	@micromamba create -qy -p "$(CURDIR)/$(WINDOWS)" --platform win-64 --override-channels -c conda-forge python=3.14
	@$(INSTALL) uv
	@$(RUN) -m uv pip install --quiet --target $(WINDOWS)/Lib/site-packages --python-platform windows \
		--python-version 3.14 --constraint constraints.txt --requirement pyproject.toml --group windows-tests
	@cp tests/laptops/wine/sitecustomize.py $(WINDOWS)/Lib/site-packages
	@echo ../../../../.. > $(WINDOWS)/Lib/site-packages/checkout.pth
	@touch $@

$(WEED):
	@micromamba create -qy -p "$(CURDIR)/build/seaweedfs" --override-channels -c conda-forge seaweedfs=4.18

$(COMPOSE):
	@micromamba create -qy -p "$(CURDIR)/build/compose" --override-channels -c conda-forge docker-compose=5.5.1

$(ACTIONLINT): | $(RUN)
	@micromamba create -qy -p "$(CURDIR)/$(VENV)/actionlint" --override-channels -c conda-forge actionlint=1.7.11
