# tests/vm/run adds the host's static busybox to the context.
FROM scratch
COPY busybox append /bin/
RUN ["/bin/busybox", "--install", "-s", "/bin"]
RUN mkdir /layer /volume /www && echo $((6 * 7)) >/built
CMD ["cat", "/built"]
