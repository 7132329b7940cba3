FROM busybox
ARG GREETING
RUN mkdir /www && echo "$GREETING" >/www/index.html
EXPOSE 8000
CMD ["httpd", "-f", "-p", "8000", "-h", "/www"]
