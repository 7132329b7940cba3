// Answers each line with the number of lines on that connection.
require('net').createServer(connection => {
  let count = 0;
  require('readline').createInterface({ input: connection }).on('line', () => connection.write(`${++count}\n`));
}).listen(8000);
