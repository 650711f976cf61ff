# Every target sets up what it needs. CI runs `make test` and nothing else. CONTRIBUTING.md explains the variables.
# make passes those of its command line on to the scripts.

DEBIAN ?= trixie
# Test programs that start real etcd, PgBouncer and Postgres.
BINARIES ?= integration agent
# `make -j` closes its jobserver to recipes, and cargo would warn about that.
export CARGO_MAKEFLAGS :=

.PHONY: help setup test test-all bench production check dependencies unit build images integration quickack security acceptance faults \
  interruptions applications onboarding twins rollout upgrade compare monitoring package package-test update playbook container config \
  cascade restore container-images kubernetes compose manual dist dist-test transcripts

help: ## show this list
	@grep -E '^[a-z-]+:.*##' Makefile | sed 's/:.*##/\t/' | expand -t 14

setup: ## install what builds and tests need
	@docker/setup

test: setup ## what CI runs: about 40 minutes on two processors
	@tests/run test

test-all: setup ## all that has not passed on this commit, which takes many hours; PARTS="name …" AGAIN=1 ACCEPT="commit …" RECORD=file
	@tests/run $(or $(PARTS),all)

bench: setup ## measure failovers, and print which goals for speed are kept; PARTS="name …" of `tests/run --list bench`
	@tests/run $(or $(PARTS),bench)

check: setup ## formatting, and the linter of each language
	@tests/lint

dependencies: setup ## licences and duplicates of crates; CHECKS=advisories looks for known holes
	@tests/dependencies $(CHECKS)

unit: setup ## tests that need no server: decisions, the command line, the documents, compatibility; TESTS="word …"
	@tests/unit

build: setup
	@bash -ec '. docker/lib/build.sh; build'

images: setup
	@./start-cluster.sh image --debian $(DEBIAN)
	@./start-cluster.sh image --debian $(DEBIAN) --plain

integration: setup ## against real programs in the node image; BINARIES="agent …" TESTS="word …" DEBIAN=bookworm
	@./start-cluster.sh image --debian $(DEBIAN) $(if $(filter plain,$(CLUSTER)),--plain)
	@docker/nextest "$(BINARIES)"

quickack: ## what pgcm-quickack does to the routes of a container; DEBIAN=bookworm
	@./start-cluster.sh image --debian $(DEBIAN)
	@docker/quickack $(DEBIAN)

security: setup ## try to use each security hole that was closed; BROKEN=guards: without the guards all must be open
	@./start-cluster.sh image --debian $(DEBIAN)
	@docker/security

acceptance: setup ## a Docker cluster under load; CLUSTER=plain|patroni TESTS="word …" DEBIAN=bookworm
	@docker/acceptance

applications: setup ## failovers next to jobs, a job queue and real drivers; N=3 CLUSTER=plain|patroni TESTS="word …"
	@docker/applications

faults: setup ## the fault campaign; ROUNDS=60 SEED=1 MODE=sync|quorum FAULTS="name …" LENGTH=30m CLUSTER=plain|patroni|consul|kubernetes
	@docker/faults

cascade: setup ## five nodes in a cascade under Pacemaker, while its middle fails; MODE=sync|quorum|async
	@docker/cascade

restore: setup ## restore a backup to a point in time, with mistakes and faults; CLUSTER=patroni|consul
	@docker/restore

interruptions: setup ## failovers interrupted on a cluster; ROWS="name …"; CLUSTER=patroni; BROKEN=expiry|token|lease
	@docker/interruptions

production: setup ## measure failovers with delay, many databases or much load; ROWS="name …" N=10 OLD=commit CLUSTER=patroni
	@docker/production $(ROWS)

onboarding: setup $(if $(OLD),package) ## add pgcm to a cluster made without it, and remove it; OLD=commit LAYOUT=debian|secured|autobase|vip-manager|callback|pigsty|shared|stock|upgraded|archived|consul
	@docker/onboarding $(or $(LAYOUT),debian)

twins: setup ## the same events without pgcm and with it; LAYOUT="pigsty vip-manager debian floating consul kubernetes" EVENTS="name …" SEED=1 OLD=commit
	@status=0; for it in $(or $(LAYOUT),pigsty vip-manager debian floating consul kubernetes); do docker/twins $$it || status=1; done; exit $$status

rollout: setup ## a major upgrade in three commands; WHAT="next kills moves machines times" CLUSTER=patroni
	@docker/rollout $(or $(WHAT),next)

upgrade: setup ## a major upgrade with `prepare`; WHAT="drivers switches rate again maintenance faults" CLUSTER=plain|patroni FROM=newest MACHINES=new
	@docker/upgrade $(or $(WHAT),drivers switches)

compare: setup ## pgcm beside Patroni with HAProxy; N=5, ONLY="name …"
	@docker/compare

monitoring: setup ## Prometheus next to a cluster: each query of the dashboard returns data, and each alert fires
	@docker/monitoring

manual: ## the manual as HTML, with search, in target/manual; fails if a link is dead
	@docs/book/build

package: ## the deb, the rpm, an SBOM and checksums, in target/packages
	@docker/setup package
	@deploy/packages/build

dist: ## all files of a release in target/dist, and its images; REPOSITORY=address REGISTRY=prefix PROCESSORS=x86_64
	@docker/setup package
	@deploy/packages/dist

dist-test: dist ## outside the checkout, the deb, the static archive and `cargo install` each run a failover
	@docker/onboarding downloads

package-test: package ## install, update and remove the packages on Debian 12 and 13
	@docker/packages

update: setup package ## update a cluster from the last release under load; CLUSTER=plain|patroni, OLD=commit or deb
	@docker/update

playbook: package ## let deploy/ansible make a cluster of new machines; DEBIAN=bookworm, OLD=commit to update from
	@docker/playbook $(DEBIAN)

container: package ## restart the containers of deploy/container one after the other during failovers, under load
	@docker/container

container-images: ## the images pgcm-pgbouncer and pgcm-postgres of deploy/container
	@./start-cluster.sh image --kubernetes

kubernetes: setup ## the Helm chart under load; WHAT="delete rollout outage …" N=1 MODE=sync|async
	@docker/kubernetes $(WHAT)

compose: setup ## the cluster of deploy/container/cluster under load
	@docker/compose

transcripts: setup ## run the commands of the guides on real clusters, and write their output into the pages; SCENES="name …"
	@for it in $(or $(SCENES),$(notdir $(wildcard docker/scenes/*))); do docker/transcripts $$it || exit; done

config: setup ## renew what is generated from the program: config/config.toml and the reference in docs/
	@DOCS=1 TESTS=generated_files tests/unit
