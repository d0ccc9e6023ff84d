# `make help` lists the targets. Those that build a lab need root, or user namespaces.

TARGET = $(or $(CARGO_TARGET_DIR),target)
CHAOS = $(TARGET)/debug/chaos
SIM = $(TARGET)/debug/sim
INSTALL = .ci/install

# buf lints the .proto files.
BUF_VERSION = 1.76.0
BUF_DIR = $(abspath $(TARGET))/buf-$(BUF_VERSION)
BUF = $(BUF_DIR)/node_modules/.bin/buf
# cargo-deny checks the dependencies. It is compiled here unless micromamba can install it.
DENY_VERSION = 0.19.0
DENY_DIR = $(abspath $(TARGET))/deny-$(DENY_VERSION)
DENY = $(DENY_DIR)/bin/cargo-deny
# mdBook builds the site of `make docs`. It is installed in the same way.
MDBOOK_VERSION = 0.5.2
MDBOOK_DIR = $(abspath $(TARGET))/mdbook-$(MDBOOK_VERSION)
# `make deb` and `make rpm` write here.
PACKAGES = $(TARGET)/packages
# They build for ARCH, amd64 or arm64. Zig links against the glibc of RHEL 8, on any machine.
ARCH ?= $(if $(filter aarch64,$(shell uname -m)),arm64,amd64)
GLIBC = 2.28
TRIPLE = $(or $(TRIPLE_$(ARCH)),$(error ARCH must be amd64 or arm64))
TRIPLE_amd64 = x86_64-unknown-linux-gnu
TRIPLE_arm64 = aarch64-unknown-linux-gnu
RELEASE = $(TARGET)/$(TRIPLE)/release
ZIG_DIR = $(abspath $(TARGET))/zigbuild
ZIG_VERSIONS = cargo-zigbuild==0.24.1 ziglang==0.17.1
# The tests of the forwarding core write their frames here.
CAPTURES = $(abspath $(TARGET))/captures
# atm-kubernetes is a workspace of its own, and has its own build directory.
CONTROLLER_DIR = $(abspath $(TARGET))/kubernetes
CONTROLLER_CARGO = cd cli/kubernetes && CARGO_TARGET_DIR=$(CONTROLLER_DIR) cargo
# Its tests run these versions of Kubernetes, etcd and Helm, from conda-forge.
KUBERNETES_VERSION = 1.34.3
ETCD_VERSION = 3.4.16
HELM_VERSION = 4.2.0
KUBERNETES_DIR = $(abspath $(TARGET))/kubernetes-$(KUBERNETES_VERSION)
# The output and the JUnit report of each test run go here.
RESULTS = $(TARGET)/test-results
# The benchmarks have targets of their own. They enable no further feature of any dependency.
CRATES = --workspace --exclude bench

# The last release, from which the tests of an upgrade begin.
RELEASED = e3ea6baa

.PHONY: $(shell sed -n 's/^\([a-z0-9 -]*\):.*/\1/p' Makefile)

help: ## this list; docs/TESTING.md has the details
	@awk -F ':.*## ' '/^##@/ { print "\n" substr($$0, 5) } \
	  /^[a-z].*## / { printf "  make %-17s %s\n", $$1, $$2 }' Makefile

##@ Every day

# ATM_PROGRAMS=DIR runs programs that are built already. DEMO='--output json' passes other options
# to `lab demo`.
NO_PROGRAMS = $(ATM_PROGRAMS) has no program `lab`; leave out ATM_PROGRAMS to build the programs
demo: ## a mail cluster under a series of faults; KEEP=1 leaves it running
	$(if $(ATM_PROGRAMS),$(if $(wildcard $(ATM_PROGRAMS)/lab),,$(error $(NO_PROGRAMS))))
	@$(INSTALL) lab mail $(if $(ATM_PROGRAMS),,rust)
	$(if $(ATM_PROGRAMS),,cargo build --profile demo $(CRATES) --bin atmd --bin atmctl --bin atm-agent --bin lab)
	$(or $(ATM_PROGRAMS),$(TARGET)/demo)/lab demo --dir target/demo-run $(if $(KEEP),--keep) $(DEMO)

build: ## the programs and their tests, in target/debug
	@$(INSTALL) rust
	cargo build $(CRATES) --lib --bins --tests

# Takes cargo's options that select test programs, and the options of .ci/run-tests.
run_tests = $(INSTALL) nextest && .ci/run-tests --cargo='$(CRATES) $(1)' --results $(RESULTS) \
  $(if $(RESUME),--resume) $(if $(TEST_THREADS),--jobs $(TEST_THREADS)) $(2)
# .ci/install puts cargo-nextest here.
export NEXTEST_DIR = $(abspath $(TARGET))/nextest-install
export PATH := $(PATH):$(NEXTEST_DIR)/bin

# A change must not fail by the luck of a draw. test-full draws new cases.
check test: export PROPTEST_RNG_SEED ?= 1

check: ## before each commit: format, clippy, and the tests that need no root
	@$(INSTALL) rust linters python
	cargo fmt --all --check
	cargo clippy --workspace --all-targets -- -D warnings
	$(call run_tests,--lib --bins --test atmctl --test atmd --test checks --test translate)

test: build ## all but the slow tests; ONLY=p01 runs those with that in their name
	@$(INSTALL) tests
	$(call run_tests,--tests,$(ONLY))

# The .proto files must be compatible with the last release. Security advisories are checked if they
# can be fetched.
lint: lint-scripts $(BUF) $(DENY) ## static checks of Rust, its documentation, BPF, scripts, the API and the dependencies
	@$(INSTALL) rust linters clang
	for bpf in $(BPF); do $(BPF_CC) - | cmp - $$bpf.o || \
	  { echo "$$bpf.o is not what clang-14 makes of its source: make bpf"; exit 1; }; done
	@! test -x $(BUF) || { cd proto && $(BUF) lint && $(BUF) breaking --against released.binpb; }
	@what="bans licenses sources"; \
	  if timeout 60 $(DENY) fetch db 2>/dev/null; then what="$$what advisories"; else echo "left out: security advisories (cannot fetch the database)"; fi; \
	  $(DENY) check $$what && $(DENY) --manifest-path cli/kubernetes/Cargo.toml check --config deny.toml $$what
	cargo fmt --all --check
	cargo clippy --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps

lint-scripts: ## only the static checks of Python, shell and JavaScript
	@$(INSTALL) script-linters
	.ci/lint-scripts

check-kubernetes: ## format, clippy, the unit tests and the build of atm-kubernetes
	@$(INSTALL) rust linters
	$(CONTROLLER_CARGO) fmt --check
	$(CONTROLLER_CARGO) clippy --locked --all-targets -- -D warnings
	$(CONTROLLER_CARGO) test --locked
	$(CONTROLLER_CARGO) build --locked

##@ Before a release

# A part is a target, or TARGET:NAME for that target with ONLY=NAME.
ACCEPTANCE = import clients connections notify console monitoring package setup cargo ansible \
	container upgrade systems networks firewalls
EXTRA = scripts bench capture instructions offload-off pnet
PARTS = test $(EXTRA:%=test-extra:%) bugs test-slow matrix planned steady test-guest \
  $(ACCEPTANCE:%=acceptance:%) test-kubernetes
# A variable such as ONLY would let a fraction of a part count as the whole.
REFUSED = $(sort $(if $(ONLY),ONLY) $(foreach name,$(filter-out PARTS CARGO_%,$(.VARIABLES)), \
  $(if $(findstring command line,$(origin $(name))),$(name))))
test-full: ## all parts that have not passed for this tree; PARTS='bugs matrix' runs some
	$(if $(REFUSED),$(error test-full runs whole parts; leave out $(REFUSED)))
	@unshare --net --mount true || { echo "test-full needs root, and namespaces"; exit 69; }
	@$(INSTALL) python git
	.ci/run-full --results $(TARGET)/test-full $(PARTS)

# Builds the simulator and the daemon with the planted bugs. The daemon is a cargo example, so it
# never replaces atmd.
BUILD_PLANTED = cargo build --workspace --bin sim --example atmd-planted \
  --features atmd/planted,sim/planted

test-slow: ## the slow tests; takes ONLY
	@$(INSTALL) rust tests routing vrrp postgresql redis-server haproxy iputils-ping
	$(BUILD_PLANTED)
	@$(MAKE) --no-print-directory build
	$(call run_tests,--tests,--ignored $(ONLY))

# Expands to the commands of the variable PREFIX-NAME, for the names in ONLY or else for all.
define newline


endef
each = $(foreach name,$(or $(ONLY),$(2)), \
  $(or $($(1)-$(name)),$(error ONLY must be among: $(2)))$(newline))

extra-scripts = $(INSTALL) rust nextest script-linters && python3 .ci/test_scripts.py
extra-bench = $(INSTALL) lab bird2 vrrp python && \
  $(subst $(CRATES),--workspace,$(call run_tests,--bin bench,--include-ignored))
# tshark checks every frame that the tests of the forwarding core emit. A test program writes one
# capture, so cargo runs these tests, in one process.
extra-capture = $(INSTALL) tshark && ATM_PCAP_DIR=$(CAPTURES) cargo test $(CRATES) --no-fail-fast --lib && \
  dataplane/core/judge-capture $(CAPTURES)/dataplane-core.pcapng
# Compares the instructions of each forwarding decision with the counts that RENEW=yes records.
DECIDE = cargo bench -p dataplane-core --features testing --bench decide --
extra-instructions = $(INSTALL) valgrind && $(DECIDE) --instructions $(if $(RENEW),--renew)
# The promises and the forwarding scenarios again: in user space, and on the pnet port.
SCENARIOS = $(INSTALL) tests && $(call run_tests,--test e2e,promises:: forwarding::)
extra-offload-off = export ATM_OFFLOAD=off; $(SCENARIOS)
extra-pnet = export ATM_PORT=pnet; $(SCENARIOS)
test-extra: $(if $(filter-out scripts,$(or $(ONLY),all)),build) ## smaller suites: ONLY=scripts, bench, capture, instructions, offload-off or pnet
	$(call each,extra,$(EXTRA))

# Takes the needs of .ci/install, and the files of chaos-tests/acceptance.
accept = $(if $(CASE),{ grep -qE '^ *(def|class) \w*$(lastword $(subst ., ,$(CASE)))' $(2:%=chaos-tests/acceptance/test_%.py) || \
  { echo 'no test matches CASE=$(CASE)'; exit 2; }; } &&) \
  $(INSTALL) lab python3 $(1) $(foreach file,$(2), \
  && /usr/bin/python3 chaos-tests/acceptance/test_$(file).py -v $(if $(CASE),-k $(CASE)))
accept-import = $(call accept,vrrp iputils-ping,import keepalived)
accept-clients = $(call accept,python3-grpcio python3-protobuf protobuf-compiler-grpc golang-go \
  golang-github-golang-protobuf-1-5-dev golang-google-grpc-dev protoc-gen-go protoc-gen-go-grpc,clients)
accept-connections = export ATM_QUIET_SECONDS=$(QUIET); $(call accept,nginx dnsmasq-base \
  dovecot-imapd postgresql mosquitto mosquitto-clients,connections)
accept-notify = $(call accept,python3-aiosmtpd,notify)
accept-console = $(call accept,routing browser libnss3-tools openssl,\
  console console_size console_routed console_pair console_states)
accept-monitoring = export ATM_QUIET_SECONDS=$(QUIET); $(call accept,prometheus faketime,monitoring)
accept-package = $(call accept,machines rpm-tools prometheus man-db lintian browser \
  python3-aiosmtpd,package host_updates)
AWS_TOOLS = $(TARGET)/tools/aws
accept-networks = $(INSTALL) python3-venv && { test -x $(AWS_TOOLS)/bin/aws || \
  { /usr/bin/python3 -m venv $(AWS_TOOLS) && \
  $(AWS_TOOLS)/bin/pip install -q 'moto[server]' awscli; }; } && \
  $(call accept,ovn-central ovn-host frr hcloud-cli haproxy fail2ban socat iputils-ping,networks)
accept-setup = $(call accept,machines,setup)
accept-cargo = $(call accept,machines rust git,cargo)
accept-firewalls = $(call accept,machines,firewalls)
accept-ansible = $(call accept,machines ansible-core openssh-client,ansible)
accept-container = $(call accept,machines podman runc docker-compose,container)
accept-upgrade = export ATM_FROM=$(or $(FROM),$(RELEASED)); $(call accept,machines git,upgrade)
accept-systems = $(if $(ATM_DEB),,$(MAKE) deb &&) \
  export ATM_DEB=$(or $(ATM_DEB),$$(ls -t $(PACKAGES)/atm_*_$(ARCH).deb | head -n 1)) && \
  $(call accept,mmdebstrap e2fsprogs qemu-system-$(if $(filter arm64,$(ARCH)),arm,x86),systems)
acceptance: $(if $(ATM_PROGRAMS),,build) ## tests with the package and other programs; ONLY=console runs one
	$(call each,accept,$(ACCEPTANCE))

# The tests that depend on the kernel, under Debian's own in qemu: filters without tcx, VLANs, bonds,
# tunnel devices, and the mail tutorial with NFS. GUEST_TESTS=FILTER runs others.
GUEST_TESTS ?= dataplane:: foreign_traffic:: interface_kinds:: operations::restart:: \
  addresses_routes_and_rules_move_with_the_lease the_kernel_of_a_server_decapsulates \
  the_printed_commands_open_the_kernels_tunnel an_atm_becomes_a_server_as_well \
  the_fast_path_carries_most_packets connections_are_judged flushes_on_tunnel_servers \
  server_role::flushed:: server_role::restarts:: the_tunnel_reaches_only \
  the_daemon_lets_the_kernel_open a_client_uses_one_port no_packet_of_a_short
test_program = cargo test $(CRATES) --tests --no-run --message-format json | \
  jq -ers '.[] | select(.target.name == "$(1)" and .profile.test).executable'
test-guest: build ## the tests that depend on the kernel, under Debian's own in qemu
	@$(INSTALL) lab mail guest nfs-kernel-server
	bpf=$$($(call test_program,dataplane_bpf)) && e2e=$$($(call test_program,e2e)) && \
	  $$e2e --list $(GUEST_TESTS) | grep ': test$$' && \
	  chaos-tests/guest/run "$$bpf; modprobe -a nfsd nfsv4; cd chaos-tests; \
	    $$e2e --test-threads 1 --include-ignored --skip ::child_ $(GUEST_TESTS)"

test-kubernetes: check-kubernetes $(if $(ATM_PROGRAMS),,build) ## atm-kubernetes with a real Kubernetes; takes ONLY
	@$(INSTALL) lab machines containerd runc containernetworking-plugins \
	  busybox-static podman openssl python3 iptables
	@test -x $(KUBERNETES_DIR)/bin/helm || micromamba create -qy -p $(KUBERNETES_DIR) -c conda-forge \
	  kubernetes=$(KUBERNETES_VERSION) etcd=$(ETCD_VERSION) kubernetes-helm=$(HELM_VERSION) || \
	  { echo "micromamba is needed, to install Kubernetes, etcd and Helm from conda-forge"; exit 69; }
	PATH="$(KUBERNETES_DIR)/bin:$$PATH" /usr/bin/python3 -m unittest discover -v \
	  -s chaos-tests/acceptance -p 'test_kubernetes*.py' $(if $(ONLY),-k $(ONLY))

# BUGS='--bug no-lease-wait' simulates only that one.
PLANTED_UNIT = cargo test -p dataplane-core --features planted --lib planted
bugs: $(if $(LAB),build) ## each planted bug must fail a test; LAB=1 plants them in real daemons
	@$(INSTALL) rust $(if $(LAB),lab)
	$(BUILD_PLANTED)
ifdef LAB
	$(CHAOS) bugs $(BUGS)
else
	$(SIM) bugs $(BUGS)
	$(PLANTED_UNIT)
	$(PLANTED_UNIT) -- --list | grep -q expiry_by_local_clock
	cargo test -p failover --features planted --lib planted_bug
endif

fresh: ## `make demo test` on a bare Debian 12; RUN=lint runs other targets
	@$(INSTALL) debootstrap
	.ci/fresh $(RUN)

##@ Faults and measurements

# LONG=1 optimises the simulator, which pays off after some hundred seeds.
sim: $(if $(LONG),,build) ## the daemon on a simulated network, disk and clock; takes SEED and SEEDS
	@$(INSTALL) rust
	$(if $(LONG),cargo run --profile sim -p sim --,$(SIM)) run --seed $(or $(SEED),1) --seeds $(or $(SEEDS),100)

# ROUTED=1 lets all ATMs forward behind a router with ECMP, and ATMS=2 runs a pair.
chaos: build ## ten minutes of random faults; takes TIME, SEED, and CONF for your own file
	@$(INSTALL) lab bird2
	$(CHAOS) run --time $(or $(TIME),10m) $(if $(SEED),--seed $(SEED)) $(if $(ROUTED),--routed) \
	  $(if $(ATMS),--atms $(ATMS)) $(if $(CONF),--conf $(CONF))

matrix: build ## each fault in each shape, beside keepalived; MATRIX='--shape pair' runs less
	@$(INSTALL) lab bird2 vrrp
	$(CHAOS) matrix --dir $(TARGET)/matrix $(MATRIX)

# An upgrade begins with this daemon. By default, it is built from the commit of the last release,
# in a directory of its own, because cargo would mistake one tree's build for the other's.
PREVIOUS_DIR = $(abspath $(TARGET))/previous-$(RELEASED)
PREVIOUS ?= $(PREVIOUS_DIR)/target/debug/atmd
planned: build ## each planned operation on each kind of host; takes MATRIX, and PREVIOUS for an older atmd
	@$(INSTALL) lab bird2 git
	test -x $(PREVIOUS) || { mkdir -p $(PREVIOUS_DIR) && \
	  git archive $(RELEASED) | tar -xC $(PREVIOUS_DIR) && cd $(PREVIOUS_DIR) && \
	  cargo build --locked --target-dir target $(CRATES) --bin atmd; }
	$(CHAOS) matrix --suite planned --previous $(PREVIOUS) --dir $(TARGET)/planned $(MATRIX)

steady: build ## no address may move beside busy CPUs and with 1 % loss; takes TIME
	@$(INSTALL) lab bird2
	$(CHAOS) steady --dir $(TARGET)/steady $(if $(TIME),--time $(TIME))

soak: build release ## two hours of traffic, with a fault each minute; takes TIME and ATMS
	@$(INSTALL) lab
	$(CHAOS) soak --atmd $(RELEASE)/atmd $(if $(TIME),--time $(TIME)) $(if $(ATMS),--atms $(ATMS))

fuzz: ## ten minutes for each input format; FUZZ='--seconds 60 bgp' runs less
	@$(INSTALL) rust python g++
	chaos-tests/fuzzing/run $(FUZZ)

# BENCH passes options, such as 'bulk --rounds 3'. Building any test makes cargo select the features
# of `make build`, so that it compiles nothing twice.
DEBUG_BENCH = $(MAKE) build && cargo build --workspace --bin bench --test translate && $(TARGET)/debug/bench
bench-performance = $(INSTALL) lab clang routing vrrp haproxy ipvsadm guest && \
  cargo build --release --workspace --bin atmd --bin atmctl --bin bench && \
  cargo build --release -p faulty-disk && \
  $(TARGET)/release/bench performance $(or $(BENCH),--write docs/PERFORMANCE.md)
bench-engine = $(DECIDE) $(if $(JSON),--json $(abspath $(JSON)))
bench-failover = $(INSTALL) lab vrrp && $(DEBUG_BENCH) failover --write docs $(BENCH)
bench-ecmp = $(INSTALL) lab routing && $(DEBUG_BENCH) ecmp --write docs/FAILOVER.md $(BENCH)
bench: ONLY ?= performance
bench: ## ATM beside nftables, HAProxy and IPVS; or ONLY=engine, failover or ecmp
	@$(INSTALL) rust
	$(call each,bench,performance engine failover ecmp)

##@ Packages and generated files

release: ## the optimised programs, for glibc 2.28; takes ARCH, and LAB=1 adds `lab`
	@$(INSTALL) rust
	@$(ZIG_DIR)/bin/pip freeze 2>/dev/null | xargs | grep -qxF '$(ZIG_VERSIONS)' || { \
	  $(INSTALL) python3-venv && python3 -m venv $(ZIG_DIR) && \
	  $(ZIG_DIR)/bin/pip install --quiet $(ZIG_VERSIONS); }
	PATH="$(ZIG_DIR)/bin:$$PATH" cargo zigbuild --release --locked --target $(TRIPLE).$(GLIBC) \
	  -p atmd -p atmctl -p atm-agent $(if $(LAB),-p chaos-tests --bin atmd --bin atmctl --bin atm-agent --bin lab)

deb rpm: release ## the packages, in target/packages; takes ARCH
	@$(INSTALL) $@-tools $(if $(filter-out $(shell uname -m)-%,$(TRIPLE)),arm64-tools)
	packaging/build $@ $(RELEASE) $(PACKAGES)

kubernetes-image: ## the image of atm-kubernetes, in podman's storage; IMAGE=NAME:TAG names it
	@$(INSTALL) rust podman
	$(CONTROLLER_CARGO) build --locked --release
	packaging/kubernetes/build-image $(CONTROLLER_DIR)/release/atm-kubernetes $(or $(IMAGE),atm-kubernetes)

docs: ## the documents as a searchable site, in target/site
	@$(INSTALL) python
	@test -x $(MDBOOK_DIR)/bin/mdbook || \
	  micromamba create -qy -p $(MDBOOK_DIR) -c conda-forge mdbook=$(MDBOOK_VERSION) 2>/dev/null || \
	  cargo install --locked --debug --root $(MDBOOK_DIR) mdbook@$(MDBOOK_VERSION)
	packaging/site $(MDBOOK_DIR)/bin/mdbook $(TARGET)/site

# The objects are committed, so a build needs no clang. Their bytes depend on the version of clang.
# Of the debug information, they keep only the BTF types, which describe a map to the loader.
BPF = $(basename $(wildcard dataplane/bpf/src/*.bpf.c))
BPF_CC = clang-14 -target bpfel -mcpu=v2 -O2 -ffreestanding -fno-strict-aliasing -Wall -Wextra -Werror \
  -idirafter /usr/include/$$(gcc -print-multiarch) -g -fdebug-compilation-dir=. -c $$bpf.c -o - | \
  llvm-objcopy-14 --strip-debug --remove-section=.BTF.ext --remove-section=.rel.BTF.ext -
bpf: ## compiles the BPF objects, which are committed
	@$(INSTALL) clang
	for bpf in $(BPF); do $(BPF_CC) $$bpf.o && chmod -x $$bpf.o || exit; done

record-release: $(BUF) build ## records the protocols, names and files that later builds must accept
	@$(INSTALL) lab bird2 python
	cd proto && $(BUF) build --exclude-source-info --output released.binpb
	export RENEW=yes; $(call run_tests,--test e2e,released::)

IPVS_FIXTURES = chaos-tests/tests/e2e/forwarding/ipvs
ipvs-fixtures: ## records what Debian's IPVS does with the frames of the forwarding tests
	@$(INSTALL) lab guest ipvsadm python3-scapy
	chaos-tests/guest/run '/usr/bin/python3 chaos-tests/guest/record_ipvs.py $(IPVS_FIXTURES)' $(IPVS_FIXTURES)

$(BUF):
	@{ timeout 60 npm install --no-save --fetch-retries=0 --prefix $(BUF_DIR) @bufbuild/buf@$(BUF_VERSION) && \
	  $(BUF) --version; } >/dev/null 2>&1 || { \
	  rm -rf $(BUF_DIR); echo "left out: buf (npm is missing, or cannot install it)"; }

$(DENY):
	@$(INSTALL) rust
	@micromamba create -qy -p $(DENY_DIR) -c conda-forge cargo-deny=$(DENY_VERSION) 2>/dev/null || \
	  cargo install --locked --debug --root $(DENY_DIR) cargo-deny@$(DENY_VERSION)
