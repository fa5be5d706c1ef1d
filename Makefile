# Each target installs what it needs through ./dev, which also works without make.
# `make help` lists the targets. Pass options in ARGS:
#   make test ARGS="-k relay -x"
#   make scan TARGET=example.com ARGS="--report report.html"
ARGS ?=

.PHONY: help scan demo test test-all test-servers stress mutants test-checks test-deploy test-kubernetes test-llm coverage check docs pictures bench bench-scan bench-estate bench-exposures bench-peers bench-docs chaos up down doctor setup dist bundles images push publish lock record-histories schema freeze

help demo test test-all test-servers stress mutants test-checks test-deploy test-kubernetes test-llm coverage check docs pictures bench bench-scan bench-estate bench-exposures bench-peers bench-docs chaos up down doctor setup dist bundles images push publish lock record-histories schema freeze:
	@./dev $@ $(ARGS)

# Each target is quoted, because a URL may contain shell syntax.
scan:
	$(if $(TARGET)$(ARGS),,$(error Specify what to scan: make scan TARGET=example.com))
	@./dev scan $(foreach target,$(TARGET),'$(subst ','\'',$(target))') $(ARGS)
